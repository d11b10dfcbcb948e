"""The worker options that all Celery baselines share."""

from __future__ import annotations

import os

from celery import Celery


def run_worker(app: Celery, pool: str, concurrency: str, prefetch_multiplier: str = "4") -> None:
    """Run a worker without gossip, mingle or heartbeat events, none of which helps to run tasks."""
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
