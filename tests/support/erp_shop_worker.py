"""The ``Sync`` of the shop in ``erp_shop.py``, as a worker process imports it."""

import os

import psycopg
from sqlalchemy import create_engine

from outbox_mail.sync import Sync
from tests.support.erp_matching import MatchingErp, build_kinds
from tests.support.erp_shop import BulkErp, build_batched_kinds, build_sessions


class ConfiguredErp(BulkErp):
    search_delay_seconds = float(os.environ["SHOP_SEARCH_DELAY_SECONDS"])


batch_size, sessions = int(os.environ["SHOP_BATCH_SIZE"]), build_sessions(os.environ["SHOP_DATABASE_URL"])
if url := os.environ.get("SHOP_POOLER_URL"):
    sessions.configure(
        bind=create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(url, prepare_threshold=None))
    )
erp = Sync("erp", ConfiguredErp, build_batched_kinds(batch_size), sessions=sessions)
matching_erp = Sync("erp", MatchingErp, build_kinds(batch_size), sessions=sessions)
