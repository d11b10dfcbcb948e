"""A destination with a maintenance schedule, which gives the services holds to write."""

from datetime import UTC, datetime, timedelta


def build_destinations_toml(url: str) -> str:
    """Return the configuration of a Redis stream whose next maintenance is days away."""
    day = datetime.now(UTC) + timedelta(days=3)
    return f"""
[destinations.bus]
url = "{url}"
stream = "events"
events = ["*"]
maintenance = ["{day:%a} 03:00-03:01 Europe/Istanbul"]
"""
