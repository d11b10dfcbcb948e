"""Where providers of other packages import ``Answer`` from."""

from outbox_mail.net.http.response import Answer

__all__ = ["Answer"]
