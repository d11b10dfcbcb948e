"""Finds the limits that apply to unclaimed messages, and returns the messages that cannot be sent soon to the relay."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection

from outbox_mail.errors import DatabaseUnavailableError, get_error_class_name
from outbox_mail.outbox import relay_queries
from outbox_mail.outbox.deliver.delivery import DeliveryPipeline
from outbox_mail.outbox.deliver.message_queue import UNKNOWN_LANE
from outbox_mail.outbox.deliver.row_locks import RowLockedError
from outbox_mail.outbox.holds import parking
from outbox_mail.outbox.limits.rate_limiter import Lane

_TIMEOUT_SECONDS: Final = 60.0
"""The timeout for retrying a query while the database is unavailable."""
_MAX_NAME_CHARS: Final = 1000

_log = logging.getLogger(__name__)


def get_common_lane(pipeline: DeliveryPipeline) -> Lane | None:
    """Return the lane that all messages of a pipeline share, None if they need none, or else ``UNKNOWN_LANE``."""
    limiter, only_provider = pipeline.dispatch.limiter, pipeline.dispatch.only_provider_name
    if only_provider and not pipeline.channel.outbox.has_destinations and not limiter.depends_on_recipients:
        return Lane((only_provider,))
    if limiter.has_limits:
        return UNKNOWN_LANE
    return None


def find_lanes(pipeline: DeliveryPipeline, ids: Sequence[UUID]) -> Mapping[UUID, Lane]:
    """Return the lane of each message. A message without one is claimed at once, and meets its limits afterwards."""
    dispatch, outbox = pipeline.dispatch, pipeline.channel.outbox

    def read_lanes(connection: Connection[Any]) -> dict[UUID, Lane]:
        # A provider on hold has free slots, which would let its messages bypass the limits of their fallback.
        can_fail_over = not outbox.has_destinations and dispatch.only_provider_name is None
        held = parking.list_held_providers(connection, outbox) if can_fail_over else ()
        found = {}
        for id_, providers, domains in pipeline.channel.find_routes(connection, dispatch.routes, ids):
            available = [name for name in providers if name not in held]
            if available:
                found[id_] = dispatch.limiter.make_lane(available, domains)
            elif providers:
                # All are on hold, but the message may still be sent as a probe, or if its provider is only slowed.
                found[id_] = dispatch.limiter.make_lane(providers, domains)
        return found

    try:
        lanes, _ = pipeline.database.run_with_retries(read_lanes, timeout_seconds=_TIMEOUT_SECONDS, is_urgent=True)
    except Exception as error:  # noqa: BLE001 - a malformed row must not keep the others from being claimed
        _log.warning("limit_lookup_failed", extra={"channel": outbox.name, "exception": type(error).__name__})
        return {}
    return lanes


def park_behind_limit(pipeline: DeliveryPipeline, ids: Sequence[UUID], lane: Lane) -> None:
    """Park unclaimed messages under the throttle of their lane. The relay publishes them as fast as the lane moves."""
    outbox = pipeline.channel.outbox
    # Lanes must not share a throttle, or the faster would move at the speed of the slower.
    providers = ", ".join(lane.providers)
    domains = ", ".join(sorted({domain for domain in lane.domains if domain}))
    if domains and pipeline.dispatch.only_provider_name is None:
        domains += f" through {providers}"

    def park(connection: Connection[Any]) -> None:
        hold_id = parking.get_or_create_throttle(connection, outbox, providers, domains[:_MAX_NAME_CHARS])
        parked = parking.put_messages_on_hold(connection, outbox, ids, hold_id)
        # A message that is not due yet cannot be parked.
        others = set(ids).difference(parked)
        if others:
            relay_queries.unpublish(connection, outbox, list(others))

    try:
        try:
            pipeline.writer.write(ids, park, timeout_seconds=_TIMEOUT_SECONDS)
        except RowLockedError:
            # This skips the locked messages, which the relay later republishes.
            pipeline.database.run_with_retries(park, timeout_seconds=_TIMEOUT_SECONDS)
    except (DatabaseUnavailableError, psycopg.Error) as error:
        # The relay republishes the messages after its timeout.
        extra = {"channel": outbox.name, "messages": len(ids), "error": get_error_class_name(error)}
        _log.warning("unpublish_failed", extra=extra)
