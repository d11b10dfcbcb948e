"""However SQLAlchemy changes the rows, the ERP follows. ``test_orm_django.py`` plays the same history in Django."""

import asyncio

import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import sessionmaker

from outbox_mail.sync import Sync
from tests.support.capture_history import CaptureHistory
from tests.support.memory_erp import MemoryErp
from tests.support.sqlalchemy_store import KINDS, AsyncSessionWriter, Base, SessionWriter
from tests.support.tiers import defer_further_cases


@pytest.fixture
def play(database_url):
    engines = []

    def play(seed, driver, make_writer):
        engines.append(engine := create_engine(database_url.replace("postgresql:", f"postgresql+{driver}:")))
        erp = MemoryErp(database_url)
        sync = Sync("erp", erp.api, KINDS, sessions=sessionmaker(engine))
        with engine.begin() as connection:
            Base.metadata.create_all(connection)
            sync.install(connection)
        CaptureHistory(make_writer(engine), sync, erp, seed).play()

    yield play
    engines.pop().dispose()


@pytest.mark.parametrize("seed", defer_further_cases(range(10), keep=1))
def test_erp_follows_plain_sessions(play, seed):
    play(seed, ["psycopg2", "psycopg"][seed % 2], SessionWriter)


@pytest.mark.parametrize("seed", defer_further_cases(range(10, 20), keep=1))
def test_erp_follows_async_sessions(play, database_url, seed):
    driver = ["asyncpg", "psycopg"][seed % 2]
    engine = create_async_engine(database_url.replace("postgresql:", f"postgresql+{driver}:"))

    with asyncio.Runner() as runner:
        try:
            play(seed, "psycopg", lambda _: AsyncSessionWriter(engine, runner))
        finally:
            runner.run(engine.dispose())
