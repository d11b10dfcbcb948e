"""Fixtures for the tests of periodic jobs that start programs or depend on the machine's speed."""

from tests.integration.periodic_jobs.conftest import harness

__all__ = ["harness"]
