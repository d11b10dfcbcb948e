"""What every provider must do. A new one, also in another package, subclasses ``ProviderConformance`` and passes.

```python
pytest.register_assert_rewrite("outbox_mail.testing.conformance")
from outbox_mail.testing.conformance import Case, ProviderConformance


class TestPigeon(ProviderConformance):
    @pytest.fixture
    def case(self):
        with Coop() as coop:
            yield Case(provider_from_url(coop.url), lambda: coop.mails)
```
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from uuid import uuid4

import pytest

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose import compose
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.providers.base import Composed, Deadline, Provider, SendResult, State
from outbox_mail.mail.providers.capability_check import check_and_send
from outbox_mail.testing.apis.server import Arrived, Fault
from outbox_mail.testing.sample_emails import composed_mail
from outbox_mail.testing.sample_rows import claimed_message

__all__ = ["Arrived", "Case", "Fault", "ProviderConformance"]

_UNKNOWN = (Fault.LOST_AFTER, Fault.SILENT, Fault.DRIP, Fault.GARBAGE)
_BEFORE = (Fault.LOST_BEFORE,)
_MAY_PASS = frozenset({ErrorClass.TRANSIENT, ErrorClass.UNAVAILABLE})
_BINARY = bytes(range(14, 256)) + b"\r\n"


@dataclass
class Case:
    """A provider, and a look at what arrived on the other side."""

    provider: Provider
    arrived: Callable[[], Sequence[Arrived]]
    """The mails that the other side took, in their order. What the other side can't tell is None."""
    fail_next: Callable[[Fault], None] | None = None
    """Let the next request end so, where the other side can; None: the tests of faults are skipped."""
    refuse_next: Mapping[ErrorClass, Callable[[], None]] = field(default_factory=dict)
    """Let the next request be refused for a reason of this class."""


def a_mail(
    *,
    to: Sequence[str] = ("Ayşe Yılmaz <ayse@example.com>",),
    files: bool = False,
    large: bool = False,
    attachments: Sequence[LoadedAttachment] = (),
    **row: object,
) -> Composed:
    """A mail as the composer makes it, with text and HTML.

    ``files``: with an attachment and a picture, too; ``large``: more than the kernel takes while nobody reads.
    """
    given = [*attachments]
    if files:
        given.append(LoadedAttachment("bill 1.pdf", "application/pdf", bytes(range(256)) * 30))
    pictures = [LoadedAttachment("logo.png", "image/png", b"\x89PNG" + bytes(200), "logo")] if files else []
    return compose(
        claimed_message(**{"id": uuid4(), "to": list(to)} | row),
        RenderedContent(
            "Your order 42: Günaydın",
            "Hello,\nyour order is on its way. İyi günler!\n.\n" + (("x" * 76 + "\n") * 100_000 if large else ""),
            "<p>Hello, <b>Ayşe</b></p>" + ('<img src="cid:logo">' if files else "") + "\n",
        ),
        [*given, *pictures],
        default_sender="The Shop <shop@example.com>",
        message_id_domain="mail.shop.example.com",
    )


def _assert_all_accepted(result: SendResult, mail: Composed) -> None:
    assert set(result.outcomes) == set(mail.recipients)
    assert {outcome.state for outcome in result.outcomes.values()} == {State.ACCEPTED}


class ProviderConformance:
    """The tests. A subclass has a fixture ``case`` that returns a ``Case``, each with a provider of its own."""

    def test_the_name_is_short_and_fit_for_a_metric_label(self, case: Case) -> None:
        assert re.fullmatch(r"[a-z][a-z0-9_]{1,30}", case.provider.name)

    def test_every_recipient_is_served_once_and_has_an_outcome(self, case: Case) -> None:
        mail = a_mail(to=["a@example.com", "b@example.com"], cc=["C <c@example.com>", "a@example.com"])
        result = check_and_send(case.provider, mail, Deadline.after(10))
        _assert_all_accepted(result, mail)
        [arrived] = case.arrived()
        assert arrived.recipients in {frozenset(mail.recipients), frozenset()}
        if result.provider_message_id is not None:
            assert 0 < len(result.provider_message_id) <= 255
            assert result.provider_message_id.isprintable()

    def test_nobody_sees_who_is_hidden(self, case: Case) -> None:
        mail = a_mail(to=["a@example.com"], cc=["c@example.com"], bcc=["hidden@example.com"])
        _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        [arrived] = case.arrived()
        assert "hidden@example.com" not in arrived.shown
        assert arrived.shown in {frozenset({"a@example.com", "c@example.com"}), frozenset()}
        assert b"hidden@" not in (arrived.raw or b"")
        assert "hidden@" not in repr(arrived.headers)

    def test_a_mail_to_hidden_recipients_shows_none_of_them_to_another(self, case: Case) -> None:
        mail = a_mail(to=[], bcc=["x@example.com", "y@example.com"])
        if not case.provider.capabilities.hidden_only:
            with pytest.raises(ProviderError, match="to") as caught:
                check_and_send(case.provider, mail, Deadline.after(10))
            assert (caught.value.error_class, caught.value.code) == (ErrorClass.PERMANENT, "not_supported")
            assert list(case.arrived()) == []
            return
        _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        assert all(not arrived.shown for arrived in case.arrived())

    def test_who_is_settled_is_not_served_again(self, case: Case) -> None:
        mail = replace(a_mail(to=["a@example.com", "b@example.com"]), recipients=("b@example.com",))
        _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        [arrived] = case.arrived()
        assert arrived.recipients in {frozenset({"b@example.com"}), frozenset()}

    def test_the_reader_gets_what_was_written(self, case: Case) -> None:
        can = case.provider.capabilities
        headers = {"X-Order": "42"} if can.headers else {}
        mail = a_mail(
            files=can.attachments and can.inline_images, headers=headers, reply_to=["Help, Desk <help@example.com>"]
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
            if can.keeps_message_id:
                assert arrived.message_id == mail.message_id
            if can.attachments and can.inline_images:
                assert dict(arrived.files)["bill 1.pdf"] == bytes(range(256)) * 30
                assert set(dict(arrived.files)) == {"bill 1.pdf", "logo.png"}

    def test_one_address_in_two_spellings_gets_one_mail_and_both_have_an_outcome(self, case: Case) -> None:
        mail = a_mail(to=["Ayse@example.com"], cc=["ayse@example.com"], bcc=["AYSE@example.com", "b@example.com"])
        _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        assert len(case.arrived()) == 1

    def test_names_in_any_letters_are_shown(self, case: Case) -> None:
        mail = a_mail(to=['"Yılmaz, Ayşe" <ayse@example.com>', "Çağrı <b@example.com>", '"Doe, J." <c@example.com>'])
        check_and_send(case.provider, mail, Deadline.after(10))
        [arrived] = case.arrived()
        if arrived.names:
            names = {"ayse@example.com": "Yılmaz, Ayşe", "b@example.com": "Çağrı", "c@example.com": "Doe, J."}
            assert names.items() <= arrived.names.items()

    def test_a_header_field_in_any_letters_arrives_or_is_refused_by_name(self, case: Case) -> None:
        mail = a_mail(headers={"X-Shop": "çay evi"})
        if not self._arrives_or_is_refused(case, mail, "X-Shop"):
            return
        [arrived] = case.arrived()
        assert arrived.headers.get("X-Shop", "çay evi") == "çay evi"

    def test_a_text_file_may_name_its_charset(self, case: Case) -> None:
        if not case.provider.capabilities.attachments:
            pytest.skip("it carries no files")
        mail = a_mail(attachments=[LoadedAttachment("prices.csv", "text/csv; charset=utf-8", "çay;1\n".encode())])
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
    def test_no_file_makes_a_mail_vanish(self, filename: str, content_type: str, case: Case) -> None:
        if not case.provider.capabilities.attachments:
            pytest.skip("it carries no files")
        mail = a_mail(attachments=[LoadedAttachment(filename, content_type, b"x;y")])
        if self._arrives_or_is_refused(case, mail, filename):
            assert len(case.arrived()) == 1

    @staticmethod
    def _arrives_or_is_refused(case: Case, mail: Composed, words: str) -> bool:
        """Whether it was taken; else it was refused for good, by its provider or by name before that was asked."""
        try:
            _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        except ProviderError as error:
            assert error.error_class is ErrorClass.PERMANENT
            assert error.code != "not_supported" or words in str(error)
            assert list(case.arrived()) == []
            return False
        return True

    def test_an_invitation_is_shown_as_one(self, case: Case) -> None:
        if not case.provider.capabilities.attachments:
            pytest.skip("it carries no files")
        calendar = b"BEGIN:VCALENDAR\r\nMETHOD:REQUEST\r\nEND:VCALENDAR\r\n"
        invitation = LoadedAttachment("invite.ics", "text/calendar; charset=utf-8; method=REQUEST", calendar)
        mail = a_mail(attachments=[invitation])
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
    def test_the_bytes_of_a_raw_mail_arrive_as_they_were_composed(self, body: bytes, case: Case) -> None:
        mail = composed_mail(body=body)
        if not case.provider.capabilities.raw:
            pytest.skip("it writes mails anew")
        try:
            check_and_send(case.provider, mail, Deadline.after(20))
        except ProviderError as error:
            # What is neither ASCII nor UTF-8 goes through no JSON; the composer writes no such mails.
            assert error.code == "8bitmime_not_supported"
            assert body == _BINARY
            return
        [arrived] = case.arrived()
        assert arrived.raw in {mail.data, None}

    def test_a_deadline_that_has_passed_is_no_mails_fault_and_nothing_is_sent(self, case: Case) -> None:
        with pytest.raises(ProviderError) as caught:
            check_and_send(case.provider, a_mail(), Deadline.after(-1))
        assert caught.value.error_class in _MAY_PASS
        assert list(case.arrived()) == []
        check_and_send(case.provider, a_mail(), Deadline.after(10))
        assert len(case.arrived()) == 1

    def test_threads_may_send_at_once(self, case: Case) -> None:
        mails = [a_mail(to=[f"r{number}@example.com"]) for number in range(40)]
        with ThreadPoolExecutor(8) as pool:
            results = list(pool.map(lambda mail: check_and_send(case.provider, mail, Deadline.after(20)), mails))
        for mail, result in zip(mails, results, strict=True):
            _assert_all_accepted(result, mail)
        arrived = case.arrived()
        assert len(arrived) == 40
        served = {address for each in arrived for address in each.recipients}
        assert served in ({f"r{number}@example.com" for number in range(40)}, set())

    def test_it_may_be_closed_twice_and_used_again(self, case: Case) -> None:
        check_and_send(case.provider, a_mail(), Deadline.after(10))
        case.provider.close()
        case.provider.close()
        check_and_send(case.provider, a_mail(), Deadline.after(10))
        assert len(case.arrived()) == 2

    def test_nothing_of_a_mail_is_in_its_repr(self, case: Case) -> None:
        check_and_send(case.provider, a_mail(to=["someone-private@example.com"]), Deadline.after(10))
        assert "someone-private" not in repr(case.provider)

    def test_a_repeat_within_the_tokens_life_reaches_nobody_twice(self, case: Case) -> None:
        if not case.provider.capabilities.idempotency_seconds:
            pytest.skip("it has no token")
        mail = a_mail()
        check_and_send(case.provider, mail, Deadline.after(10))
        try:
            _assert_all_accepted(check_and_send(case.provider, mail, Deadline.after(10)), mail)
        except ProviderError as error:
            # The other side knows that it was there before, and not what became of it.
            assert error.error_class is ErrorClass.UNKNOWN
        assert len(case.arrived()) == 1
        check_and_send(case.provider, a_mail(), Deadline.after(10))
        assert len(case.arrived()) == 2

    def test_what_is_beyond_its_limits_is_refused_for_good_and_named(self, case: Case) -> None:
        can = case.provider.capabilities
        if can.max_recipients is not None:
            many = [f"r{number}@example.com" for number in range(can.max_recipients + 1)]
            self._refused_for_good(case, composed_mail(*many), "too_many_recipients", str(can.max_recipients))
        if can.max_bytes is not None:
            large = replace(a_mail(), data=bytes(can.max_bytes + 1))
            self._refused_for_good(case, large, "message_too_large", str(can.max_bytes))
        if not can.utf8_addresses:
            sender = replace(a_mail(), envelope_sender="gönderen@example.com")
            self._refused_for_good(case, sender, "smtputf8_not_supported", "sender")
        if not can.inline_images:
            self._refused_for_good(case, a_mail(files=True), "not_supported", "content_id")
        for name in can.refused_headers:
            self._refused_for_good(case, a_mail(headers={name: "x"}), "not_supported", name)

    def _refused_for_good(self, case: Case, mail: Composed, code: str, words: str) -> None:
        with pytest.raises(ProviderError, match=re.escape(words)) as caught:
            check_and_send(case.provider, mail, Deadline.after(10))
        assert (caught.value.error_class, caught.value.code) == (ErrorClass.PERMANENT, code)
        assert list(case.arrived()) == []

    def test_one_address_that_it_can_not_carry_is_refused_alone(self, case: Case) -> None:
        if case.provider.capabilities.utf8_addresses:
            pytest.skip("it carries all")
        mail = a_mail(to=["a@example.com", "ayşe@example.com"])
        result = check_and_send(case.provider, mail, Deadline.after(10))
        assert result.outcomes["a@example.com"].state is State.ACCEPTED
        assert result.outcomes["ayşe@example.com"].state is State.REFUSED
        [arrived] = case.arrived()
        assert arrived.recipients == {"a@example.com"}

    @pytest.mark.parametrize("fault", _UNKNOWN, ids=lambda fault: fault.name.lower())
    def test_what_happens_after_the_mail_was_sent_is_unknown(self, fault: Fault, case: Case) -> None:
        self._fails(case, fault, {ErrorClass.UNKNOWN})

    @pytest.mark.parametrize("fault", _BEFORE, ids=lambda fault: fault.name.lower())
    def test_what_happens_before_may_pass(self, fault: Fault, case: Case) -> None:
        self._fails(case, fault, _MAY_PASS, a_mail(large=True))

    def _fails(self, case: Case, fault: Fault, classes: Container[ErrorClass], mail: Composed | None = None) -> None:
        if case.fail_next is None:
            pytest.skip("the other side can't fail so")
        case.fail_next(fault)
        with pytest.raises(ProviderError) as caught:
            check_and_send(case.provider, mail or a_mail(), Deadline.after(10 if mail else 0.6))
        assert caught.value.error_class in classes
        # The provider is as good as new afterwards.
        check_and_send(case.provider, a_mail(), Deadline.after(10))
        assert len(case.arrived()) == 1

    @pytest.mark.parametrize("error_class", ErrorClass, ids=lambda error_class: error_class.value)
    def test_a_refusal_has_the_class_of_its_reason(self, error_class: ErrorClass, case: Case) -> None:
        if error_class not in case.refuse_next:
            pytest.skip("the other side does not refuse so")
        case.refuse_next[error_class]()
        with pytest.raises(ProviderError) as caught:
            check_and_send(case.provider, a_mail(), Deadline.after(10))
        assert caught.value.error_class is error_class
        assert re.fullmatch(r"[a-z0-9_]{3,80}", caught.value.code)
        check_and_send(case.provider, a_mail(), Deadline.after(10))
        assert len(case.arrived()) == 1
