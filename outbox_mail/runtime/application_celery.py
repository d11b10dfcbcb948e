"""Makes the application's Celery app the default in a delivery process.

``@shared_task`` publishes with Celery's current app. That is set only in the thread that created the app, so delivery
threads would use the worker's own app, or an unconfigured one. Celery has no public way to list its apps, so this
module uses ``celery._state``.
"""

import sys
from importlib.util import find_spec
from typing import Any, Final

lazy from celery import Celery, _state
lazy from celery.local import Proxy


class _ApplicationAppFinder:
    """Finds the application's app on each use, because a function may import it only when it is first called."""

    def __init__(self) -> None:
        self._worker_app: Any = None
        self._preferred: Any = None

    def install(self, worker_app: Any) -> None:

        self._worker_app = worker_app
        if type(current := _state.get_current_app()) is not Proxy and current is not worker_app:
            self._preferred = current
        elif self._preferred is None:
            self._preferred = Celery("default", fixups=[], set_as_current=False)
        _state.set_default_app(Proxy(self._find_app))

    def _find_app(self) -> Any:

        if not self._preferred.set_as_current:
            apps = _state._get_active_apps()  # noqa: SLF001
            self._preferred = next(
                (app for app in apps if app.set_as_current and app is not self._worker_app), self._preferred
            )
        return self._preferred


_finder: Final = _ApplicationAppFinder()


def use_application_celery_app(worker_app: Any = None) -> None:
    """Make every thread without a current app use the application's Celery app, and never ``worker_app``.

    Call this after importing the application's modules, and again whenever Celery has replaced the default app.
    """
    # Once imported, Celery may have no __spec__, which makes find_spec() raise.
    if sys.modules.get("celery") or find_spec("celery"):
        _finder.install(worker_app)
