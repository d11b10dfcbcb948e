"""Conformance tests for email providers. Subclass ``ProviderConformance`` to test a built-in or third-party one.

```python
pytest.register_assert_rewrite("outbox_mail.testing.conformance")
from outbox_mail.testing.conformance import ProviderCase, ProviderConformance


class TestPigeon(ProviderConformance):
    @pytest.fixture
    def case(self):
        with Coop() as coop:
            yield ProviderCase(provider_from_url(coop.url), lambda: coop.mails)
```
"""

import json
import re
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import product
from typing import Any
from uuid import uuid4

import pytest

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose import compose
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.feedback.model import FeedbackKind
from outbox_mail.mail.feedback.parsers.registry import FeedbackParser, find_parser
from outbox_mail.mail.providers.base import ComposedEmail, Deadline, Provider, RecipientState, SendResult
from outbox_mail.mail.providers.capability_check import check_and_send
from outbox_mail.testing.apis.server import DeliveredEmail, Fault
from outbox_mail.testing.sample_emails import build_composed_email
from outbox_mail.testing.sample_rows import build_claimed_message

__all__ = ["DeliveredEmail", "Fault", "ProviderCase", "ProviderConformance"]

_FAULTS_AFTER_SEND = (Fault.LOST_AFTER, Fault.SILENT, Fault.DRIP, Fault.GARBAGE)
_FAULTS_BEFORE_SEND = (Fault.LOST_BEFORE,)
_STALLS = (Fault.SILENT, Fault.DRIP)
_STALL_DEADLINE_SECONDS = 0.6
_TEMPORARY_ERRORS = frozenset({ErrorClass.TRANSIENT, ErrorClass.UNAVAILABLE})
_BINARY = bytes(range(14, 256)) + b"\r\n"


@dataclass
class ProviderCase:
    """The provider under test, with hooks to inspect and control its server."""

    provider: Provider
    arrived: Callable[[], Sequence[DeliveredEmail]]
    """Returns the emails that the server accepted, in order. Fields that the server cannot report are None."""
    fail_next: Callable[[Fault], None] | None = None
    """A function that injects a fault into the next request. If None, the fault tests are skipped."""
    refuse_next: Mapping[ErrorClass, Callable[[], None]] = field(default_factory=dict)
    """Maps an error class to a function that makes the server reject the next request with that class of error."""
    build_notification: Callable[[FeedbackKind, str, str], Mapping[str, Any] | None] | None = None
    """A function that builds a webhook notification from a kind, a provider message id and a recipient.

    It returns None for a kind that the provider does not report. If the function is None, the feedback tests are
    skipped. Otherwise a plug-in must have a method ``parse_feedback(notification)`` that returns ``Feedback`` objects.
    """


def build_email(
    *,
    to: Sequence[str] = ("Ayşe Yılmaz <ayse@example.com>",),
    files: bool = False,
    large: bool = False,
    attachments: Sequence[LoadedAttachment] = (),
    **row: object,
) -> ComposedEmail:
    """Compose a sample email with text and HTML bodies.

    If ``files`` is true, the email has an attachment and an inline image. If ``large`` is true, the email is too
    large to fit in the kernel's socket buffers.
    """
    given = [*attachments]
    if files:
        given.append(LoadedAttachment("bill 1.pdf", "application/pdf", bytes(range(256)) * 30))
    pictures = [LoadedAttachment("logo.png", "image/png", b"\x89PNG" + bytes(200), "logo")] if files else []
    return compose(
        build_claimed_message(**{"id": uuid4(), "to": list(to)} | row),
        RenderedContent(
            "Your order 42: Günaydın",
            "Hello,\nyour order is on its way. İyi günler!\n.\n" + (("x" * 76 + "\n") * 100_000 if large else ""),
            "<p>Hello, <b>Ayşe</b></p>" + ('<img src="cid:logo">' if files else "") + "\n",
        ),
        [*given, *pictures],
        default_sender="The Shop <shop@example.com>",
        message_id_domain="mail.shop.example.com",
    )


def _assert_all_accepted(result: SendResult, mail: ComposedEmail) -> None:
    assert set(result.outcomes) == set(mail.recipients)
    assert {outcome.state for outcome in result.outcomes.values()} == {RecipientState.ACCEPTED}


def _get_feedback_hooks(
    case: ProviderCase,
) -> tuple[Callable[[FeedbackKind, str, str], Mapping[str, Any] | None], FeedbackParser]:
    if case.build_notification is None:
        pytest.skip("the provider does not support feedback webhooks")
    parser = find_parser(case.provider)
    assert parser is not None, "the provider has no parse_feedback() method"
    return case.build_notification, parser


def _replace_each_value(value: Any, replacement: object) -> Iterator[Any]:
    """Yield copies of a JSON value, each with one nested value replaced."""
    keys = list(value) if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ()
    for key in keys:
        for changed in (replacement, *_replace_each_value(value[key], replacement)):
            copy = value.copy()
            copy[key] = changed
            yield copy


class ProviderConformance:
    """The tests that every email provider must pass.

    Subclasses define a ``case`` fixture that returns a ``ProviderCase`` with a new provider.
    """

    def test_the_name_is_short_and_fit_for_a_metric_label(self, case: ProviderCase) -> None:
        assert re.fullmatch(r"[a-z][a-z0-9_]{1,30}", case.provider.name)

    def test_every_recipient_is_served_once_and_has_an_outcome(self, case: ProviderCase) -> None:
        mail = build_email(to=["a@example.com", "b@example.com"], cc=["C <c@example.com>", "a@example.com"])
        result = check_and_send(case.provider, mail, Deadline.after(10))
        _assert_all_accepted(result, mail)
        [arrived] = case.arrived()
        assert arrived.recipients in {frozenset(mail.recipients), frozenset()}
        if result.provider_message_id is not None:
            assert 0 < len(result.provider_message_id) <= 255
            assert result.provider_message_id.isprintable()

    def test_feedback_names_the_email_and_the_recipient(self, case: ProviderCase) -> None:
        build, parse = _get_feedback_hooks(case)
        ids = [check_and_send(case.provider, build_email(), Deadline.after(10)).provider_message_id for _ in range(2)]
        for kind in FeedbackKind:
            keys = set()
            for id_ in ids:
                assert id_ is not None
                if (notification := build(kind, id_, "ayse@example.com")) is None:
                    break
                [found] = parse(notification)
                assert found.kind == kind
                assert found.recipient == "ayse@example.com"
                assert found.provider_message_id == id_
                assert found.occurred_at is None or found.occurred_at.tzinfo is not None
                # A repeated notification must keep its key, and another email's notification must not share it.
                assert list(parse(json.loads(json.dumps(notification)))) == [found]
                assert found.event_key not in keys
                keys.add(found.event_key)

    def test_malformed_feedback_raises_only_value_error(self, case: ProviderCase) -> None:
        build, parse = _get_feedback_hooks(case)
        with pytest.raises(ValueError):
            list(parse({}))
        replacements: list[object] = [None, True, -1e300, "", "x", [], [None], {"x": 1}]
        for kind, replacement in product(FeedbackKind, replacements):
            for notification in _replace_each_value(build(kind, "id-1", "ayse@example.com"), replacement):
                with suppress(ValueError):
                    for found in parse(notification):
                        texts = (found.event_key, found.recipient, found.code, found.text)
                        assert all(isinstance(text, str) for text in texts)

    def test_nobody_sees_who_is_hidden(self, case: ProviderCase) -> None:
        mail = build_email(to=["a@example.com"], cc=["c@example.com"], bcc=["hidden@example.com"])
        _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        [arrived] = case.arrived()
        assert "hidden@example.com" not in arrived.shown
        assert arrived.shown in {frozenset({"a@example.com", "c@example.com"}), frozenset()}
        assert b"hidden@" not in (arrived.raw or b"")
        assert "hidden@" not in repr(arrived.headers)

    def test_a_mail_to_hidden_recipients_shows_none_of_them_to_another(self, case: ProviderCase) -> None:
        mail = build_email(to=[], bcc=["x@example.com", "y@example.com"])
        if not case.provider.capabilities.hidden_only:
            with pytest.raises(ProviderError, match="to") as caught:
                check_and_send(case.provider, mail, Deadline.after(10))
            assert caught.value.error_class == ErrorClass.PERMANENT
            assert caught.value.code == "not_supported"
            assert list(case.arrived()) == []
            return
        _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        assert all(not arrived.shown for arrived in case.arrived())

    def test_who_is_settled_is_not_served_again(self, case: ProviderCase) -> None:
        mail = replace(build_email(to=["a@example.com", "b@example.com"]), recipients=("b@example.com",))
        _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        [arrived] = case.arrived()
        assert arrived.recipients in {frozenset({"b@example.com"}), frozenset()}

    def test_the_reader_gets_what_was_written(self, case: ProviderCase) -> None:
        capabilities = case.provider.capabilities
        headers = (
            {
                "X-Order": "42",
                "List-Unsubscribe": "<https://news.shop.example/account/unsubscribe/0123456789abcdef0123456789abcdef>",
                "List-Unsubscribe-Post": "List-Unsubscribe=One-Click",
            }
            if capabilities.headers
            else {}
        )
        mail = build_email(
            files=capabilities.attachments and capabilities.inline_images,
            headers=headers,
            reply_to=["Help, Desk <help@example.com>"],
        )
        check_and_send(case.provider, mail, Deadline.after(10))
        [arrived] = case.arrived()
        if arrived.raw is not None:
            assert arrived.raw == mail.data
        if arrived.subject is not None:
            assert arrived.subject == "Your order 42: Günaydın"
            assert arrived.text == "Hello,\nyour order is on its way. İyi günler!\n.\n"
            assert "<p>Hello, <b>Ayşe</b></p>" in str(arrived.html)
            assert all(arrived.headers.get(name) == value for name, value in headers.items())
            if capabilities.keeps_message_id:
                assert arrived.message_id == mail.message_id
            if capabilities.attachments and capabilities.inline_images:
                assert dict(arrived.files)["bill 1.pdf"] == bytes(range(256)) * 30
                assert set(dict(arrived.files)) == {"bill 1.pdf", "logo.png"}

    def test_one_address_in_two_spellings_gets_one_mail_and_both_have_an_outcome(self, case: ProviderCase) -> None:
        mail = build_email(to=["Ayse@example.com"], cc=["ayse@example.com"], bcc=["AYSE@example.com", "b@example.com"])
        _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        assert len(case.arrived()) == 1

    def test_names_in_any_letters_are_shown(self, case: ProviderCase) -> None:
        mail = build_email(
            to=['"Yılmaz, Ayşe" <ayse@example.com>', "Çağrı <b@example.com>", '"Doe, J." <c@example.com>']
        )
        check_and_send(case.provider, mail, Deadline.after(10))
        [arrived] = case.arrived()
        if arrived.names:
            names = {"ayse@example.com": "Yılmaz, Ayşe", "b@example.com": "Çağrı", "c@example.com": "Doe, J."}
            assert names.items() <= arrived.names.items()

    def test_a_header_field_in_any_letters_arrives_or_is_refused_by_name(self, case: ProviderCase) -> None:
        mail = build_email(headers={"X-Shop": "çay evi"})
        if not self._try_send(case, mail, "X-Shop"):
            return
        [arrived] = case.arrived()
        assert arrived.headers.get("X-Shop", "çay evi") == "çay evi"

    def test_a_text_file_may_name_its_charset(self, case: ProviderCase) -> None:
        if not case.provider.capabilities.attachments:
            pytest.skip("the provider does not support attachments")
        mail = build_email(attachments=[LoadedAttachment("prices.csv", "text/csv; charset=utf-8", "çay;1\n".encode())])
        _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        [arrived] = case.arrived()
        assert dict(arrived.files).get("prices.csv", "çay;1\n".encode()) == "çay;1\n".encode()

    @pytest.mark.parametrize(
        ("filename", "content_type"),
        [
            ("prices.txt", "text/csv"),
            ("photo.jpg", "image/jpg"),
            ("bill.pdf", "application/octet-stream"),
            ("bill", "application/pdf"),
        ],
    )
    def test_no_file_makes_a_mail_vanish(self, filename: str, content_type: str, case: ProviderCase) -> None:
        if not case.provider.capabilities.attachments:
            pytest.skip("the provider does not support attachments")
        mail = build_email(attachments=[LoadedAttachment(filename, content_type, b"x;y")])
        if self._try_send(case, mail, filename):
            assert len(case.arrived()) == 1

    @staticmethod
    def _try_send(case: ProviderCase, mail: ComposedEmail, expected_text: str) -> bool:
        """Send the email and return whether the provider accepted it.

        If the email is rejected, assert that the error is permanent and that a ``not_supported`` error contains
        ``expected_text``.
        """
        try:
            _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        except ProviderError as error:
            assert error.error_class is ErrorClass.PERMANENT
            assert error.code != "not_supported" or expected_text in str(error)
            assert list(case.arrived()) == []
            return False
        return True

    def test_an_invitation_is_shown_as_one(self, case: ProviderCase) -> None:
        if not case.provider.capabilities.attachments:
            pytest.skip("the provider does not support attachments")
        calendar = b"BEGIN:VCALENDAR\r\nMETHOD:REQUEST\r\nEND:VCALENDAR\r\n"
        invitation = LoadedAttachment("invite.ics", "text/calendar; charset=utf-8; method=REQUEST", calendar)
        mail = build_email(attachments=[invitation])
        _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        [arrived] = case.arrived()
        assert arrived.invites in {True, None}

    @pytest.mark.parametrize(
        "body",
        [
            b"Hello.\r\n",
            b".\r\n..\r\n.hidden\r\n\r\n.\r\n",
            "Günaydın 世界\r\n".encode(),
            _BINARY,
            (b"x" * 76 + b"\r\n") * 30_000,
        ],
        ids=["short", "dots", "utf-8", "binary", "2 MB"],
    )
    def test_the_bytes_of_a_raw_mail_arrive_as_they_were_composed(self, body: bytes, case: ProviderCase) -> None:
        mail = build_composed_email(body=body)
        if not case.provider.capabilities.raw:
            pytest.skip("the provider does not send raw MIME")
        try:
            check_and_send(case.provider, mail, Deadline.after(20))
        except ProviderError as error:
            # JSON cannot carry bytes that are not valid UTF-8. The composer never produces such emails.
            assert error.code == "8bitmime_not_supported"
            assert body == _BINARY
            return
        [arrived] = case.arrived()
        assert arrived.raw in {mail.data, None}

    def test_a_deadline_that_has_passed_is_no_mails_fault_and_nothing_is_sent(self, case: ProviderCase) -> None:
        with pytest.raises(ProviderError) as caught:
            check_and_send(case.provider, build_email(), Deadline.after(-1))
        assert caught.value.error_class in _TEMPORARY_ERRORS
        assert list(case.arrived()) == []
        check_and_send(case.provider, build_email(), Deadline.after(10))
        assert len(case.arrived()) == 1

    def test_threads_may_send_at_once(self, case: ProviderCase) -> None:
        mails = [build_email(to=[f"r{number}@example.com"]) for number in range(40)]
        with ThreadPoolExecutor(8) as pool:
            results = list(pool.map(lambda mail: check_and_send(case.provider, mail, Deadline.after(20)), mails))
        for mail, result in zip(mails, results, strict=True):
            _assert_all_accepted(result, mail)
        arrived = case.arrived()
        assert len(arrived) == 40
        served = {address for each in arrived for address in each.recipients}
        assert served in ({f"r{number}@example.com" for number in range(40)}, set())

    def test_it_may_be_closed_twice_and_used_again(self, case: ProviderCase) -> None:
        check_and_send(case.provider, build_email(), Deadline.after(10))
        case.provider.close()
        case.provider.close()
        check_and_send(case.provider, build_email(), Deadline.after(10))
        assert len(case.arrived()) == 2

    def test_nothing_of_a_mail_is_in_its_repr(self, case: ProviderCase) -> None:
        check_and_send(case.provider, build_email(to=["someone-private@example.com"]), Deadline.after(10))
        assert "someone-private" not in repr(case.provider)

    def test_a_repeat_within_the_tokens_life_reaches_nobody_twice(self, case: ProviderCase) -> None:
        if not case.provider.capabilities.idempotency_seconds:
            pytest.skip("the provider does not support idempotency keys")
        mail = build_email()
        check_and_send(case.provider, mail, Deadline.after(10))
        try:
            _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        except ProviderError as error:
            # The server recognises the duplicate but cannot report the original outcome.
            assert error.error_class is ErrorClass.UNKNOWN or error.code == "outcome_unknown"
        assert len(case.arrived()) == 1
        check_and_send(case.provider, build_email(), Deadline.after(10))
        assert len(case.arrived()) == 2

    def test_what_is_beyond_its_limits_is_refused_for_good_and_named(self, case: ProviderCase) -> None:
        capabilities = case.provider.capabilities
        if capabilities.max_recipients is not None:
            many = [f"r{number}@example.com" for number in range(capabilities.max_recipients + 1)]
            self._assert_permanent_error(
                case, build_composed_email(*many), "too_many_recipients", str(capabilities.max_recipients)
            )
        if capabilities.max_bytes is not None:
            large = replace(build_email(), data=bytes(capabilities.max_bytes + 1))
            self._assert_permanent_error(case, large, "message_too_large", str(capabilities.max_bytes))
        if not capabilities.utf8_addresses:
            sender = replace(build_email(), envelope_sender="gönderen@example.com")
            self._assert_permanent_error(case, sender, "smtputf8_not_supported", "sender")
        if not capabilities.inline_images:
            self._assert_permanent_error(case, build_email(files=True), "not_supported", "content_id")
        for name in capabilities.refused_headers:
            self._assert_permanent_error(case, build_email(headers={name: "x"}), "not_supported", name)

    def _assert_permanent_error(self, case: ProviderCase, mail: ComposedEmail, code: str, expected_text: str) -> None:
        with pytest.raises(ProviderError, match=re.escape(expected_text)) as caught:
            check_and_send(case.provider, mail, Deadline.after(10))
        assert caught.value.error_class == ErrorClass.PERMANENT
        assert caught.value.code == code
        assert list(case.arrived()) == []

    def test_one_address_that_it_can_not_carry_is_refused_alone(self, case: ProviderCase) -> None:
        if case.provider.capabilities.utf8_addresses:
            pytest.skip("the provider supports UTF-8 addresses")
        mail = build_email(to=["a@example.com", "ayşe@example.com"])
        result = check_and_send(case.provider, mail, Deadline.after(10))
        assert result.outcomes["a@example.com"].state is RecipientState.ACCEPTED
        assert result.outcomes["ayşe@example.com"].state is RecipientState.REFUSED
        [arrived] = case.arrived()
        assert arrived.recipients == {"a@example.com"}

    @pytest.mark.parametrize("fault", _FAULTS_AFTER_SEND, ids=lambda fault: fault.name.lower())
    def test_what_happens_after_the_mail_was_sent_is_unknown(self, fault: Fault, case: ProviderCase) -> None:
        self._assert_fails_and_recovers(case, fault, {ErrorClass.UNKNOWN})

    @pytest.mark.parametrize("fault", _FAULTS_BEFORE_SEND, ids=lambda fault: fault.name.lower())
    def test_what_happens_before_may_pass(self, fault: Fault, case: ProviderCase) -> None:
        self._assert_fails_and_recovers(case, fault, _TEMPORARY_ERRORS, build_email(large=True))

    def _assert_fails_and_recovers(
        self, case: ProviderCase, fault: Fault, classes: Container[ErrorClass], mail: ComposedEmail | None = None
    ) -> None:
        if case.fail_next is None:
            pytest.skip("the server does not support fault injection")
        case.fail_next(fault)
        # Only the deadline ends a stall. It should not expire before any other fault is reached.
        seconds = _STALL_DEADLINE_SECONDS if fault in _STALLS else 10
        with pytest.raises(ProviderError) as caught:
            check_and_send(case.provider, mail or build_email(), Deadline.after(seconds))
        assert caught.value.error_class in classes
        # The provider must recover after the fault.
        check_and_send(case.provider, build_email(), Deadline.after(10))
        assert len(case.arrived()) == 1

    @pytest.mark.parametrize("error_class", ErrorClass, ids=lambda error_class: error_class.value)
    def test_a_refusal_has_the_class_of_its_reason(self, error_class: ErrorClass, case: ProviderCase) -> None:
        if error_class not in case.refuse_next:
            pytest.skip("the server cannot simulate this error class")
        case.refuse_next[error_class]()
        with pytest.raises(ProviderError) as caught:
            check_and_send(case.provider, build_email(), Deadline.after(10))
        assert caught.value.error_class is error_class
        assert re.fullmatch(r"[a-z0-9_]{3,80}", caught.value.code)
        check_and_send(case.provider, build_email(), Deadline.after(10))
        assert len(case.arrived()) == 1
