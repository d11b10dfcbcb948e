"""The ``Sync`` of the shop in ``erp_shop.py``, as a worker process imports it."""

import os

from outbox_mail.sync import Sync
from tests.support.erp_shop import BulkErp, build_batched_kinds, build_sessions


class ConfiguredErp(BulkErp):
    search_delay_seconds = float(os.environ["SHOP_SEARCH_DELAY_SECONDS"])


kinds = build_batched_kinds(int(os.environ["SHOP_BATCH_SIZE"]))
erp = Sync("erp", ConfiguredErp, kinds, sessions=build_sessions(os.environ["SHOP_DATABASE_URL"]))
