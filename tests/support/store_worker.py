"""The ``Sync`` of the store in ``capture_history.py``, as a worker process imports it."""

import os

from tests.support.mock_apis.served_memory_erp import ServedApi

if "DJANGO_SETTINGS_MODULE" in os.environ:
    from tests.support.django_sync.store.erp import build_sync

    erp = build_sync(ServedApi)
else:
    from tests.support.sqlalchemy_store import build_sync, create_store_engine

    engine = create_store_engine(os.environ["STORE_DATABASE_URL"], "psycopg")
    erp = build_sync(ServedApi, engine)
