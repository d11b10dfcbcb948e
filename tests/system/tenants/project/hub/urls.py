"""The project's views. None of them names an account."""

from datetime import timedelta

from django.contrib import admin
from django.core.mail import mail_admins
from django.db import connection
from django.http import HttpRequest, JsonResponse
from django.urls import include, path

from hub.emails import send_billing_notice, send_rent_reminder
from hub.tasks import send_statement
from outbox_mail import cancel, enqueue, get_email_statuses


def send_emails(request: HttpRequest) -> JsonResponse:
    domain = request.get_host()
    send_rent_reminder(f"renter@{domain}", 1)
    send_billing_notice(f"owner@{domain}")
    mail_admins("Signup", "A tenant has signed up.")
    # The key makes the second task send nothing.
    send_statement.delay()
    send_statement.delay()
    return JsonResponse({})


def schedule_visits(request: HttpRequest) -> JsonResponse:
    for number in (1, 2):
        enqueue(
            connection,
            to=["plumber@example.com", f"renter@{request.get_host()}"],
            subject="Visit",
            text="Tomorrow",
            send_at=timedelta(days=1),
            entity=("visit", number),
            idempotency_key=f"visit-{number}",
        )
    return JsonResponse({})


def cancel_visit(request: HttpRequest) -> JsonResponse:
    cancel(connection, entity=("visit", 1))
    return JsonResponse({})


def list_visits(request: HttpRequest) -> JsonResponse:
    statuses = [each for number in (1, 2) for each in get_email_statuses(connection, entities=[("visit", number)])]
    return JsonResponse({str(each.id): each.state for each in statuses})


urlpatterns = [
    path("admin/", admin.site.urls),
    path("unsubscribe/", include("outbox_mail.django.urls")),
    path("send/", send_emails),
    path("visits/", list_visits),
    path("visits/schedule/", schedule_visits),
    path("visits/cancel/", cancel_visit),
]
