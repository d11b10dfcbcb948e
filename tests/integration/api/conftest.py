"""The shared fixtures that the tests in this folder use."""

from tests.support.fixtures.api import api, api_connection, api_database, api_settings, folder

__all__ = ["api", "api_connection", "api_database", "api_settings", "folder"]
