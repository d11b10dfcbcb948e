"""The Celery app of the dedicated workers, beat and Flower."""

from importlib import import_module

from celery import signals

from outbox_mail.errors import ConfigurationError

from .command_line import isolate_command_line
from .flower import restrict_flower_address, set_default_flower_columns, unset_kubernetes_flower_port

_PACKAGE = __name__.rpartition(".")[0]

try:
    # celeryconfig is next to this package, whether it is imported as ``tasks`` or ``outbox_mail.service.tasks``.
    celeryconfig = import_module(_PACKAGE.removesuffix("tasks") + "celeryconfig")
except ConfigurationError as error:
    # Exit without the traceback that Celery would print.
    raise SystemExit(f"tasks: {error}") from None

app = import_module(_PACKAGE.removesuffix("tasks") + "relay.celery_app").IsolatedCelery(
    "outbox_mail",
    include=[f"{_PACKAGE}.deliver", f"{_PACKAGE}.periodic"],
    # The application's @shared_task functions publish with the current app.
    set_as_current=False,
)
app.config_from_object(celeryconfig)
app.conf.broker_transport_options = {
    **celeryconfig.broker_transport_options,
    "queue_order_strategy": f"{_PACKAGE}.celery_compat:PriorityRoundRobin",
}
isolate_command_line(app, _PACKAGE)
unset_kubernetes_flower_port()
set_default_flower_columns()
signals.import_modules.connect(restrict_flower_address, sender=app, weak=False)
