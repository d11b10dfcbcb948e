"""The ``Sync`` of the shop in ``erp_shop.py``, as a worker process imports it."""

from __future__ import annotations

import os

from outbox_mail.sync import Sync
from tests.support.erp_shop import KINDS, Erp, build_sessions


class ConfiguredErp(Erp):
    search_delay_seconds = float(os.environ["SHOP_SEARCH_DELAY_SECONDS"])


erp = Sync("erp", ConfiguredErp, list(KINDS.values()), sessions=build_sessions(os.environ["SHOP_DATABASE_URL"]))
