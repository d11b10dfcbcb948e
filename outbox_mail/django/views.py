"""The unsubscribe page as a Django view."""

from typing import Any, Final

from django.contrib.auth.decorators import login_not_required
from django.core.exceptions import BadRequest, SuspiciousOperation
from django.db import Error, connections, transaction
from django.http import HttpRequest, HttpResponse
from django.http.multipartparser import MultiPartParserError
from django.template import TemplateDoesNotExist
from django.template.loader import get_template
from django.views.decorators.csrf import csrf_exempt

from outbox_mail.django.database import get_outbox_alias
from outbox_mail.operations.unsubscribe.pages import Page, Template, render_page
from outbox_mail.operations.unsubscribe.requests import (
    UNDO_FIELD,
    build_statements,
    find_refusal,
    report_database_error,
)
from outbox_mail.outbox.write.statements import run_statements

_TEMPLATE_NAME: Final = "outbox_mail/unsubscribe.html"


def _without_atomic_requests(view: Any) -> Any:
    """Exempt a view in every database. It could not otherwise refuse without connecting, or notice a failed commit."""
    for alias in connections:
        view = transaction.non_atomic_requests(alias)(view)
    return view


# The token is the only credential: a mail client's one-click POST has no cookies.
@_without_atomic_requests
@csrf_exempt
@login_not_required
def unsubscribe(request: HttpRequest, token: str) -> HttpResponse:
    """Show a subscription, or change it if the request is a POST."""
    page = _answer(request, token)
    response = HttpResponse(page.body, status=page.status, headers=page.headers)
    # Django logs the path of an error response, and the path contains the token.
    response._has_been_logged = True  # noqa: SLF001 - django.utils.log has no public way to skip a response
    return response


def _answer(request: HttpRequest, token: str) -> Page:
    method = str(request.method)
    if refusal := find_refusal(method, token, str(request.META.get("CONTENT_LENGTH", ""))):
        return refusal
    statements = build_statements(method, token, is_undo=_has_undo_field(request))
    alias = get_outbox_alias()
    try:
        with transaction.atomic(alias):
            subscription = run_statements(connections[alias], statements)
    except Error as error:
        return report_database_error(error)
    return render_page(subscription, _find_template(request))


def _has_undo_field(request: HttpRequest) -> bool:
    # A middleware may have consumed the body already, so only Django's parser can be used.
    try:
        return UNDO_FIELD in request.POST
    except BadRequest, MultiPartParserError, SuspiciousOperation:
        return False


def _find_template(request: HttpRequest) -> Template | None:
    try:
        template = get_template(_TEMPLATE_NAME)
    except TemplateDoesNotExist:
        return None
    return lambda variables: str(template.render(variables, request))
