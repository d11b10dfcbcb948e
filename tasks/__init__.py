"""The Celery application: ``celery -A tasks worker|beat|flower``. Thin wrappers around ``outbox_mail``."""

from __future__ import annotations

from celery import Celery, signals

from outbox_mail.errors import ConfigurationError
from tasks.flower import keep_flower_here

try:
    import celeryconfig
except ConfigurationError as error:
    # Celery would print a traceback around it.
    raise SystemExit(f"tasks: {error}") from None

app = Celery("outbox_mail", include=["tasks.deliver", "tasks.periodic", "tasks.process", "tasks.heartbeat"])
app.config_from_object(celeryconfig)
app.conf.broker_transport_options = {
    **celeryconfig.broker_transport_options,
    "queue_order_strategy": "tasks.celery_compat:ByTurns",
}
signals.import_modules.connect(keep_flower_here, weak=False)
