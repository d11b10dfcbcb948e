"""The URLconf of the unsubscribe page. Include it at the path of ``OUTBOX_MAIL_UNSUBSCRIBE_URL``."""

from django.urls import path

from outbox_mail.django.views import unsubscribe

app_name = "outbox_mail"
urlpatterns = [path("<str:token>", unsubscribe, name="unsubscribe")]
