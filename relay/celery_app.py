"""The Celery application class of the relay, the dedicated workers, beat and Flower."""

from typing import Any

from celery import Celery


class IsolatedCelery(Celery):
    """A Celery application that takes its broker, result backend and loader only from its own configuration.

    Celery prefers environment variables such as ``CELERY_RESULT_BACKEND`` to an app's settings. They stay in the
    environment, because a destination function may use the application's own Celery app in the same process.
    """

    backend_cls = "disabled"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **{"loader": "celery.loaders.app:AppLoader", **kwargs})

    def connection_for_read(self, url: str | None = None, **kwargs: Any) -> Any:
        """Return a connection for consuming from the configured broker."""
        # Unlike the attribute, the item does not consult the environment.
        return super().connection_for_read(url or self.conf["broker_url"], **kwargs)

    def connection_for_write(self, url: str | None = None, **kwargs: Any) -> Any:
        """Return a connection for publishing to the configured broker."""
        return super().connection_for_write(url or self.conf["broker_url"], **kwargs)

    def connection(self, hostname: str | None = None, *args: Any, **kwargs: Any) -> Any:
        """Return a connection to the configured broker."""
        return super().connection(hostname or self.conf["broker_url"], *args, **kwargs)
