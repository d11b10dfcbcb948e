"""Destination functions that record each event in the application's database, which ``SHOP_DATABASE_URL`` names."""

import os

import django
from django.conf import settings
from django.db import connection, transaction
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

from outbox_mail.events import consumer

OPTIONS = conninfo_to_dict(os.environ["SHOP_DATABASE_URL"]) | {"application_name": "shop"}
DATABASE = {"ENGINE": "django.db.backends.postgresql", "NAME": OPTIONS["dbname"], "OPTIONS": OPTIONS}
settings.configure(DATABASES={"default": DATABASE | {"CONN_MAX_AGE": None}})
django.setup()
session = scoped_session(sessionmaker(create_engine("postgresql+psycopg://", connect_args=OPTIONS)))


def with_django(event, _client):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO seen VALUES (%s)", [event.entity[1]])


def with_scoped_session(event, _client):
    session.execute(text("INSERT INTO seen VALUES (:id)"), {"id": event.entity[1]})
    session.commit()
    # A read begins a transaction, which nothing here ends.
    session.execute(text("SELECT FROM seen"))


class DjangoTransaction(transaction.Atomic):
    def __init__(self):
        super().__init__(using=None, savepoint=True, durable=False)

    def __enter__(self):
        super().__enter__()
        return connection


django_consumer = consumer("shop", database=DjangoTransaction)(with_django)
