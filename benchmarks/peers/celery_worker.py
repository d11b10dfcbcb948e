"""The worker options that all Celery baselines share."""

import os

from celery import Celery


def run_worker(app: Celery, pool: str, concurrency: str, prefetch_multiplier: str = "4") -> None:
    """Run a worker without gossip, mingle or heartbeat events, none of which helps to run tasks."""
    # After a long suspension, Kombu's health check can drop the connection together with the task that is in transit.
    app.conf.broker_transport_options = {"health_check_interval": 3600}
    app.worker_main(
        [
            "worker",
            f"--hostname=peer{os.getpid()}@%h",
            f"--pool={pool}",
            f"--concurrency={concurrency}",
            f"--prefetch-multiplier={prefetch_multiplier}",
            "--loglevel=WARNING",
            "--without-gossip",
            "--without-mingle",
            "--without-heartbeat",
        ]
    )
