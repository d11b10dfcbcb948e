"""Builders for the bounce (DSN) and complaint (ARF) reports that mail servers send."""

from uuid import UUID


def build_report(id_: UUID, report_type: str, fields: str, *, to: str = "bounces@shop.example") -> str:
    """Build a report about the email with the given id, which was addressed to ada@example.com."""
    return f"""From: Mail system <MAILER-DAEMON@mx.example>
To: {to}
Date: Wed, 1 Jan 2025 10:00:00 +0100
Message-ID: <report-1@mx.example>
MIME-Version: 1.0
Content-Type: multipart/report; report-type={report_type};
 boundary="b/1"

--b/1
Content-Type: text/plain

This is a report about your email.

--b/1
Content-Type: message/{report_type}

{fields}

--b/1
Content-Type: message/rfc822

From: shop@shop.example
To: Ada <ada@example.com>
Message-ID: <{id_.hex}@shop.example>

Hello.

--b/1--
"""


def build_dsn(
    id_: UUID,
    *recipients: str,
    action: str = "failed",
    status: str = "5.1.1",
    extra: str = "Diagnostic-Code: smtp; 550 No such user",
    to: str = "bounces@shop.example",
) -> str:
    """Build a DSN that says the same about each recipient. The default recipient is ada@example.com."""
    groups = [
        f"Final-Recipient: rfc822; {address}\nAction: {action}\nStatus: {status}\n{extra}"
        for address in recipients or ["ada@example.com"]
    ]
    return build_report(id_, "delivery-status", "\n\n".join(["Reporting-MTA: dns; mx.example", *groups]), to=to)


def build_complaint(id_: UUID, fields: str = "Feedback-Type: abuse\nOriginal-Rcpt-To: <ada@example.com>") -> str:
    """Build an ARF report."""
    return build_report(id_, "feedback-report", f"Version: 1\n{fields}")


def build_notice(id_: UUID, text: str, *, subject: str = "Problem with your email") -> str:
    """Build a non-standard bounce, which quotes an email to ada@example.com and bob@example.com in its text."""
    return f"""From: MAILER-DAEMON@mx.example
To: bounces@shop.example
Subject: {subject}
Auto-Submitted: auto-replied

{text}

To: ada@example.com, bob@example.com
Message-ID: <{id_.hex}@shop.example>

The code for ada@example.com is 481516.
"""
