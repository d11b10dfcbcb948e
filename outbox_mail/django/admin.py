"""Django admin for viewing, requeueing and cancelling messages."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any, Final
from uuid import UUID

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.helpers import ActionForm
from django.core.paginator import Paginator
from django.db import connections
from django.utils.functional import cached_property

from outbox_mail.django.database import get_outbox_alias
from outbox_mail.django.models import Message
from outbox_mail.outbox.status import Status

# The actions require psycopg 3, which a psycopg2 project cannot install without switching drivers.
_HAS_PSYCOPG: Final = find_spec("psycopg") is not None
if _HAS_PSYCOPG:
    from outbox_mail.operations.filters import MessageFilter
    from outbox_mail.operations.messages.actions import (
        CANCEL,
        MAX_INTERACTIVE_MESSAGES,
        REQUEUE,
        MessageAction,
        apply_bulk_action,
        describe_unstopped_messages,
        find_unstopped_messages,
        get_excluded_error_codes,
        sort_within_ordering_keys,
    )

_MAX_COUNT: Final = 10_000

# PENDING rows are split over three partial indexes. PostgreSQL uses them only if the query repeats their predicates.
_PENDING_CONDITION: Final = f"""status = '{Status.PENDING}'
    AND ((published_at IS NULL AND hold_id IS NULL) OR published_at IS NOT NULL OR hold_id IS NOT NULL)"""


class StatusFilter(admin.SimpleListFilter):
    """A status filter that uses the table's partial indexes."""

    title = "status"
    parameter_name = "status"

    def lookups(self, _request: Any, _model_admin: Any) -> list[tuple[str, str]]:
        """Return a choice for each status."""
        return [(status.value, status.value) for status in Status]

    def queryset(self, _request: Any, queryset: Any) -> Any:
        """Filter by the selected status."""
        if self.value() not in set(Status):
            return queryset.none() if self.value() else queryset
        return _filter_by_status(queryset, Status(self.value()))


def _filter_by_status(queryset: Any, *statuses: Status) -> Any:
    conditions = (_PENDING_CONDITION if status is Status.PENDING else f"status = '{status}'" for status in statuses)
    return queryset.extra(where=[" OR ".join(conditions)])  # noqa: S610 - constants only


class BoundedPaginator(Paginator):
    """A paginator that stops counting rows at a fixed limit, which avoids a slow ``COUNT(*)`` on large tables."""

    @cached_property
    def count(self) -> int:
        """The number of rows, up to ``_MAX_COUNT``."""
        return int(self.object_list.order_by()[:_MAX_COUNT].count())


def _read_database_time() -> float:
    with connections[get_outbox_alias()].cursor() as cursor:
        cursor.execute("SELECT extract(epoch FROM clock_timestamp())")
        return float(cursor.fetchone()[0])


class TimestampedActionForm(ActionForm):
    """An admin action form that records when the message list was loaded.

    "Select all" uses this time to exclude messages that were created or failed afterwards.
    """

    listed_at = forms.FloatField(label="", required=False, initial=_read_database_time, widget=forms.HiddenInput)


@admin.register(Message)
class MessageAdmin(admin.ModelAdmin):
    """A read-only admin page for outbox messages, with actions to requeue and cancel them."""

    list_display = ("id", "template", "status", "error_code", "created_at", "due_at", "sent_at", "failed_at")
    list_filter = (StatusFilter,)
    # Ids are time-ordered, so the primary key index yields the newest rows first.
    ordering = ("-id",)
    sortable_by = ()
    search_fields = ("id",)
    search_help_text = "A message's id"
    show_full_result_count = False
    paginator = BoundedPaginator
    action_form = TimestampedActionForm
    actions = ("requeue", "cancel") if _HAS_PSYCOPG else ()

    def has_add_permission(self, _request: Any) -> bool:
        """Return False, because messages must be created with ``enqueue()`` or Django's email functions."""
        return False

    def has_change_permission(self, _request: Any, _obj: Any = None) -> bool:
        """Return False, because saving an edit form could overwrite a status change made by a worker."""
        return False

    def has_delete_permission(self, _request: Any, _obj: Any = None) -> bool:
        """Return False, because messages are deleted automatically after their retention period."""
        return False

    def has_act_permission(self, request: Any) -> bool:
        """Return whether the user may requeue and cancel messages."""
        return bool(request.user.has_perm("outbox_mail.change_message"))

    def get_search_results(self, _request: Any, queryset: Any, search_term: str) -> tuple[Any, bool]:
        """Find the message whose id equals the search term. Only the id is searched, because it is indexed."""
        if not search_term:
            return queryset, False
        try:
            return queryset.filter(pk=UUID(search_term.strip())), False
        except ValueError:
            return queryset.none(), False

    @admin.action(description="Requeue selected FAILED messages", permissions=["act"])
    def requeue(self, request: Any, queryset: Any) -> None:
        """Requeue the selected messages, like ``outbox-mail requeue``."""
        self._apply_action(REQUEUE, request, queryset)

    @admin.action(description="Cancel selected PENDING messages", permissions=["act"])
    def cancel(self, request: Any, queryset: Any) -> None:
        """Cancel the selected messages, like ``outbox-mail cancel``."""
        self._apply_action(CANCEL, request, queryset)

    def _apply_action(self, action: MessageAction, request: Any, queryset: Any) -> None:
        form = self.action_form(request.POST)
        form.full_clean()
        # "Select all" is a filter, whereas ticked rows are selected by id.
        criteria = MessageFilter(status=action.status) if form.cleaned_data["select_across"] else None
        if criteria:
            queryset = _filter_by_status(queryset, *action.selected_statuses)
            queryset = queryset.exclude(error_code__in=get_excluded_error_codes(action, criteria))
            if listed_at := form.cleaned_data.get("listed_at"):
                queryset = queryset.extra(
                    where=["extract(epoch FROM coalesce(failed_at, created_at)) <= %s"], params=[listed_at]
                )
        found = list(queryset.order_by("pk").values_list("pk", flat=True)[: MAX_INTERACTIVE_MESSAGES + 1])
        database = connections[queryset.db]
        database.ensure_connection()
        ids = sort_within_ordering_keys(database.connection, action, found[:MAX_INTERACTIVE_MESSAGES])
        done = apply_bulk_action(
            database.connection,
            action,
            ids,
            by=request.user.get_username(),
            reason="in Django's admin",
            criteria=criteria,
        )
        self.message_user(request, f"{len(done)} of {len(ids)} messages {action.done}")
        if unstopped := find_unstopped_messages(database.connection, action, ids, done):
            self.message_user(request, describe_unstopped_messages(unstopped), messages.WARNING)
        if len(found) > MAX_INTERACTIVE_MESSAGES:
            warning = (
                f"Only the oldest {MAX_INTERACTIVE_MESSAGES:,} messages were processed. Repeat the action for the rest."
            )
            self.message_user(request, warning, messages.WARNING)
