"""Locate the Django database that holds the outbox."""

from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote, urlencode

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections
lazy from psycopg.pq import Conninfo

_LIBPQ: Final = {"HOST": "host", "PORT": "port", "USER": "user", "PASSWORD": "password"}


def get_outbox_alias() -> str:
    """Return the alias of the outbox database."""
    return str(getattr(settings, "OUTBOX_MAIL_DATABASE", DEFAULT_DB_ALIAS))


def build_outbox_database_url() -> str:
    """Build an ``OUTBOX_MAIL_DATABASE_URL`` from Django's settings, including the ``OPTIONS`` that libpq supports."""
    config: Mapping[str, Any] = connections[get_outbox_alias()].settings_dict
    known = {option.keyword.decode() for option in Conninfo.get_defaults()}
    options = {name: value for name, value in config.get("OPTIONS", {}).items() if name in known}
    options |= {libpq_key: config[django_key] for django_key, libpq_key in _LIBPQ.items() if config.get(django_key)}
    return f"postgresql:///{quote(str(config['NAME'] or ''), safe='')}?{urlencode(options, quote_via=quote)}"
