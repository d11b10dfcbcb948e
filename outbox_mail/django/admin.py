"""Messages in Django's admin: to look at, to send again and to cancel."""

from __future__ import annotations

from typing import Any, Final
from uuid import UUID

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.helpers import ActionForm
from django.core.paginator import Paginator
from django.db import connections
from django.utils.functional import cached_property

from outbox_mail.django.models import Message
from outbox_mail.operations.filters import Filter
from outbox_mail.operations.messages.actions import (
    CANCEL,
    MAX_AT_ONCE,
    REQUEUE,
    Action,
    act_on_all,
    get_excluded_codes,
    sort_within_ordering_keys,
)
from outbox_mail.outbox.status import Status

_COUNTED_UP_TO: Final = 10_000

# Of the waiting ones each is in one of three partial indexes, which PostgreSQL finds by these words alone.
_WAITS: Final = f"""status = '{Status.PENDING}'
    AND ((published_at IS NULL AND hold_id IS NULL) OR published_at IS NOT NULL OR hold_id IS NOT NULL)"""


class StatusFilter(admin.SimpleListFilter):
    """Uses the indexes that the table has."""

    title = "status"
    parameter_name = "status"

    def lookups(self, _request: Any, _model_admin: Any) -> list[tuple[str, str]]:
        """All four."""
        return [(status.value, status.value) for status in Status]

    def queryset(self, _request: Any, queryset: Any) -> Any:
        """Those with the chosen status."""
        if self.value() not in set(Status):
            return queryset.none() if self.value() else queryset
        return _filter_by_status(queryset, Status(self.value()))


def _filter_by_status(queryset: Any, status: Status) -> Any:
    condition = _WAITS if status is Status.PENDING else f"status = '{status}'"
    return queryset.extra(where=[condition])  # noqa: S610 - constants only


class BoundedPaginator(Paginator):
    """Shows the newest ones, and counts no others."""

    @cached_property
    def count(self) -> int:
        """Reads no more rows than that."""
        return int(self.object_list.order_by()[:_COUNTED_UP_TO].count())


def _read_database_time() -> float:
    with connections[Message.objects.db].cursor() as cursor:
        cursor.execute("SELECT extract(epoch FROM clock_timestamp())")
        return float(cursor.fetchone()[0])


class TimestampedActionForm(ActionForm):
    """Records when the list was shown, because Django evaluates "Select all" only when the form is submitted."""

    listed_at = forms.FloatField(label="", required=False, initial=_read_database_time, widget=forms.HiddenInput)


@admin.register(Message)
class MessageAdmin(admin.ModelAdmin):
    """Read-only. Who may change messages may requeue and cancel them."""

    list_display = ("id", "template", "status", "error_code", "created_at", "due_at", "sent_at", "failed_at")
    list_filter = (StatusFilter,)
    # Ids rise with time, and the newest stand at one end of their index.
    ordering = ("-id",)
    sortable_by = ()
    search_fields = ("id",)
    search_help_text = "A message's id"
    show_full_result_count = False
    paginator = BoundedPaginator
    action_form = TimestampedActionForm
    actions = ("requeue", "cancel")

    def has_add_permission(self, _request: Any) -> bool:
        """Messages are written by ``enqueue`` and Django's mail functions."""
        return False

    def has_change_permission(self, _request: Any, _obj: Any = None) -> bool:
        """A form would write a status that a worker has changed meanwhile."""
        return False

    def has_delete_permission(self, _request: Any, _obj: Any = None) -> bool:
        """Retention removes messages."""
        return False

    def has_act_permission(self, request: Any) -> bool:
        """For the actions."""
        return bool(request.user.has_perm("outbox_mail.change_message"))

    def get_search_results(self, _request: Any, queryset: Any, search_term: str) -> tuple[Any, bool]:
        """By the whole id alone: there is an index for it."""
        if not search_term:
            return queryset, False
        try:
            return queryset.filter(pk=UUID(search_term.strip())), False
        except ValueError:
            return queryset.none(), False

    @admin.action(description="Send again (FAILED ones)", permissions=["act"])
    def requeue(self, request: Any, queryset: Any) -> None:
        """As ``outbox-mail requeue``."""
        self._act(REQUEUE, request, queryset)

    @admin.action(description="Cancel (PENDING ones)", permissions=["act"])
    def cancel(self, request: Any, queryset: Any) -> None:
        """As ``outbox-mail cancel``."""
        self._act(CANCEL, request, queryset)

    def _act(self, action: Action, request: Any, queryset: Any) -> None:
        form = self.action_form(request.POST)
        form.full_clean()
        # "Select all" is a filter, whereas ticked rows are selected by id.
        wanted = Filter(status=action.status) if form.cleaned_data["select_across"] else None
        if wanted:
            queryset = _filter_by_status(queryset, action.status)
            queryset = queryset.exclude(error_code__in=get_excluded_codes(action, wanted))
            if listed_at := form.cleaned_data.get("listed_at"):
                queryset = queryset.extra(
                    where=["extract(epoch FROM coalesce(failed_at, created_at)) <= %s"], params=[listed_at]
                )
        found = list(queryset.order_by("pk").values_list("pk", flat=True)[: MAX_AT_ONCE + 1])
        database = connections[queryset.db]
        database.ensure_connection()
        ids = sort_within_ordering_keys(database.connection, action, found[:MAX_AT_ONCE])
        done = act_on_all(
            database.connection, action, ids, by=request.user.get_username(), reason="in Django's admin", wanted=wanted
        )
        self.message_user(request, f"{len(done)} of {len(ids)} messages {action.done}")
        if len(found) > MAX_AT_ONCE:
            warning = f"Only the oldest {MAX_AT_ONCE:,} messages were processed. Repeat the action for the rest."
            self.message_user(request, warning, messages.WARNING)
