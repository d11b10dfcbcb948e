"""When a provider refuses all mail for good, it is the account's fault: nothing ends FAILED by it."""

from dataclasses import replace

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from outbox_mail.errors import ErrorClass, ProviderError, Reach
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.providers.base import RecipientOutcome, SendResult, State
from outbox_mail.mail.providers.memory import MemoryProvider
from outbox_mail.mail.routes import Routes
from outbox_mail.outbox.holds import circuit_breaker, parking


class Account:
    """What a mail server makes of an account: ``closed`` refuses everything, else some recipients and templates."""

    def __init__(self, provider):
        self.closed = False
        self.odd_recipients, self.odd_subjects = set(), set()
        self._take = provider.send
        provider.send = self.send

    def send(self, mail, deadline):
        if self.closed:
            raise ProviderError("smtp_554", f"554 queue 4F2A{mail.id.hex[:4]}: no", reach=Reach.PERHAPS_ALL)
        if any(subject in mail.data for subject in self.odd_subjects) or self.odd_recipients & set(mail.recipients):
            raise ProviderError("smtp_554", "554 looks like spam", reach=Reach.PERHAPS_ALL)
        return self._take(mail, deadline)


@pytest.fixture
def account(office):
    return Account(office.provider)


def held(office):
    return office.connection.execute(
        "SELECT error_class, error_code FROM outbox_holds WHERE kind = 'breaker' AND until IS NULL"
    ).fetchall()


def statuses(office, ids):
    return [office.row(id_)["status"] for id_ in ids]


def relay_looks(office):
    office.connection.execute("UPDATE outbox_holds SET probe_at = now() WHERE until IS NULL")
    office.due_now()
    circuit_breaker.release_due_probes(office.connection, MAIL)
    parking.release_held(office.connection, MAIL, limit=1000)


def allow_early_probe(office):
    office.connection.execute("UPDATE outbox_holds SET early_probe_at = now() WHERE early_probe_at IS NOT NULL")


def settle_beside_healthy_traffic(office, ids):
    """Retry these emails until all have finished. Each healthy email in between must go out on its first claim."""
    for _ in range(len(ids) + 5):
        allow_early_probe(office)
        office.others_pass()
        if not (ids := [id_ for id_ in ids if office.row(id_)["status"] == "PENDING"]):
            return
        relay_looks(office)
        office.deliver(*ids)


def test_mails_that_are_all_refused_in_the_same_words_wait_and_go_when_the_account_is_free(office, account):
    account.closed = True
    ids = [office.enqueue(to=f"reader{n}@example.com") for n in range(6)]
    office.deliver(*ids)

    assert held(office) == [("operator", "smtp_554")]
    assert set(statuses(office, ids)) == {"PENDING"}
    relay_looks(office)
    office.deliver(*ids)
    assert set(statuses(office, ids)) == {"PENDING"}

    account.closed = False
    for _ in range(2):
        relay_looks(office)
        office.deliver(*ids)
    assert (held(office), set(statuses(office, ids))) == ([], {"SENT"})
    assert len(office.provider.sent) == 6


def test_a_recipient_that_is_always_refused_holds_nobody(office, account):
    account.odd_recipients = {"odd@example.com"}
    ids = [office.enqueue(to="odd@example.com") for _ in range(6)]
    office.deliver(*ids)

    assert (held(office), set(statuses(office, ids))) == ([], {"FAILED"})


def test_a_template_that_is_always_refused_holds_nobody_where_others_pass(office, account):
    office.template("SPAM", body="x")
    (office.folder / "SPAM" / "subject.txt").write_text("Buy")
    account.odd_subjects = {b"Subject: Buy"}
    office.others_pass()
    ids = [office.enqueue(to=f"reader{n}@example.com", template="SPAM") for n in range(6)]
    office.deliver(*ids)
    settle_beside_healthy_traffic(office, ids)

    assert (held(office), set(statuses(office, ids))) == ([], {"FAILED"})


def test_a_campaign_waits_when_the_account_is_closed(office, account):
    office.template("CAMPAIGN", body="x")
    office.others_pass()
    account.closed = True
    campaign = [office.enqueue(to=f"reader{n}@example.com", template="CAMPAIGN") for n in range(12)]
    office.deliver(*campaign)
    assert set(statuses(office, campaign)) == {"PENDING"}

    id_ = office.enqueue()
    office.deliver(id_)
    assert (held(office), set(statuses(office, [*campaign, id_]))) == ([("operator", "smtp_554")], {"PENDING"})


def test_a_template_that_passed_last_of_all_is_not_what_the_server_minds(office, account):
    office.template("ORDER", body="x")
    office.others_pass()
    office.deliver(office.enqueue(template="ORDER"))
    account.closed = True
    ids = [office.enqueue(to=f"reader{n}@example.com", template="ORDER") for n in range(6)]
    office.deliver(*ids)

    assert (held(office), set(statuses(office, ids))) == ([("operator", "smtp_554")], {"PENDING"})


def test_a_template_that_is_refused_since_it_was_changed_does_not_delay_others(office, account):
    office.template("NEWS", body="x")
    (office.folder / "NEWS" / "subject.txt").write_text("Buy")
    office.others_pass()
    office.deliver(office.enqueue(template="NEWS"))
    account.odd_subjects = {b"Subject: Buy"}
    ids = [office.enqueue(to=f"reader{n}@example.com", template="NEWS") for n in range(12)]
    office.deliver(*ids[:6])
    assert held(office)

    settle_beside_healthy_traffic(office, ids)
    assert (held(office), set(statuses(office, ids))) == ([], {"FAILED"})


def test_recipients_that_the_server_does_not_know_are_their_own_fault_however_many(office):
    ids = []
    for n in range(6):
        office.provider.answer(f"gone{n}@example.com", RecipientOutcome(State.REFUSED, "550", "5.1.1 user unknown"))
        ids.append(office.enqueue(to=f"gone{n}@example.com"))
    office.deliver(*ids)

    assert (held(office), set(statuses(office, ids))) == ([], {"FAILED"})


def test_a_single_mail_to_which_the_server_will_not_relay_waits_until_others_pass(office):
    denied = RecipientOutcome(State.REFUSED, "554", "5.7.1 Relay access denied", Reach.ALL)
    office.provider.answer("far@example.com", denied)
    id_ = office.enqueue(to="far@example.com")
    office.deliver(id_)
    assert (held(office), statuses(office, [id_])) == ([("operator", "recipients_refused")], ["PENDING"])

    other = office.enqueue()
    office.deliver(other)
    for _ in range(2):
        relay_looks(office)
        office.deliver(other, id_)
    assert (held(office), statuses(office, [other, id_])) == ([], ["SENT", "FAILED"])


def test_mails_that_were_only_deferred_before_are_no_more_at_fault_than_others(office, account):
    ids = [office.enqueue(to=f"reader{n}@example.com") for n in range(6)]
    for n, id_ in enumerate(ids):
        office.provider.answer(f"reader{n}@example.com", RecipientOutcome(State.DEFERRED, "450", "greylisted"))
        office.deliver(id_)
        office.others_pass()
    account.closed = True
    office.due_now()
    office.deliver(*ids)

    assert (held(office), set(statuses(office, ids))) == ([("operator", "smtp_554")], {"PENDING"})


def test_a_closed_account_is_known_by_mails_to_one_and_to_several_recipients(office):
    office.provider.send = lambda mail, _: SendResult(
        {to: RecipientOutcome(State.REFUSED, "554", f"<{to}>: no", Reach.PERHAPS_ALL) for to in mail.recipients}
    )
    ids = [office.enqueue(to=[f"a{n}@example.com", f"b{n}@example.com"][: 1 + n % 2]) for n in range(6)]
    office.deliver(*ids)

    assert (held(office), set(statuses(office, ids))) == ([("operator", "recipients_refused")], {"PENDING"})


def test_an_account_that_is_closed_while_its_provider_is_held_for_something_else_fails_no_mail(office, account):
    office.provider.fail_next(ProviderError("smtp_535", "no", error_class=ErrorClass.OPERATOR, reach=Reach.ALL))
    ids = [office.enqueue(to=f"reader{n}@example.com") for n in range(12)]
    office.deliver(*ids)
    assert held(office) == [("operator", "smtp_535")]

    account.closed = True
    for _ in range(5):
        relay_looks(office)
        office.deliver(*ids)
    assert (held(office), set(statuses(office, ids))) == ([("operator", "smtp_554")], {"PENDING"})


def test_what_a_closed_account_refused_goes_by_another_provider(office, account):
    other = MemoryProvider()
    providers = {"memory": office.provider, "other": other}
    dispatch = replace(office.delivery.dispatch, providers=providers, routes=Routes(("memory", "other")))
    office.delivery = replace(office.delivery, dispatch=dispatch)
    account.closed = True
    ids = [office.enqueue(to=f"reader{n}@example.com") for n in range(6)]
    office.deliver(*ids)
    office.deliver(*ids)

    assert statuses(office, ids) == ["SENT"] * 6
    assert len(other.sent) == 6


def test_hundreds_of_odd_mails_do_not_keep_others_from_trying_the_provider(office, account):
    office.template("SPAM", body="x")
    (office.folder / "SPAM" / "subject.txt").write_text("Buy")
    account.odd_subjects = {b"Subject: Buy"}
    odd = [office.enqueue(to=f"reader{n}@example.com", template="SPAM") for n in range(150)]
    office.deliver(*odd)
    assert held(office) == [("operator", "smtp_554")]

    id_ = office.enqueue()
    office.deliver(id_)
    assert (held(office), statuses(office, [id_])) == ([], ["SENT"])


def test_an_outcome_that_is_open_for_some_recipients_names_its_provider(office):
    cut = ProviderError("outcome_unknown", "no answer", error_class=ErrorClass.UNKNOWN)
    office.provider.send = lambda *_: SendResult({"a@example.com": RecipientOutcome(State.ACCEPTED)}, cut_short=cut)
    id_ = office.enqueue(to=["a@example.com", "b@example.com"])
    office.deliver(id_)

    assert office.row(id_)["provider"] == "memory"


@pytest.mark.parametrize("template", ["HELLO", "ORDER"])
def test_a_server_that_relays_for_nobody_any_more_is_found_out_though_mail_has_just_passed(office, template):
    office.template("ORDER", body="x")
    office.others_pass()  # with HELLO
    ids = []
    for n in range(6):
        denied = RecipientOutcome(State.REFUSED, "554", f"5.7.1 <far{n}@example.com>: Relay access denied", Reach.ALL)
        office.provider.answer(f"far{n}@example.com", denied)
        ids.append(office.enqueue(to=f"far{n}@example.com", template=template))
    office.deliver(*ids)

    assert (held(office), set(statuses(office, ids))) == ([("operator", "recipients_refused")], {"PENDING"})


def test_what_was_settled_for_some_recipients_is_kept_when_the_connection_dies(office):
    cut = ProviderError("smtp_421", "too many errors", error_class=ErrorClass.UNAVAILABLE)
    settled = {
        "a@example.com": RecipientOutcome(State.ACCEPTED),
        "b@example.com": RecipientOutcome(State.REFUSED, "550", "unknown"),
    }
    whole, seen = office.provider.send, []

    def send(mail, deadline):
        seen.append(mail.recipients)
        return SendResult(settled, cut_short=cut) if len(seen) == 1 else whole(mail, deadline)

    office.provider.send = send
    id_ = office.enqueue(to=["a@example.com", "b@example.com", "c@example.com"])
    office.deliver(id_)
    row = office.row(id_)
    assert (row["status"], row["attempt_count"], row["error_code"]) == ("PENDING", 0, "smtp_421")

    office.due_now()
    office.deliver(id_)
    assert list(seen[1]) == ["c@example.com"]
    row = office.row(id_)
    assert (row["status"], row["error_code"]) == ("SENT", "some_recipients_refused")
    assert {address: outcome["state"] for address, outcome in row["outcomes"].items()} == {
        "a@example.com": "accepted",
        "b@example.com": "refused",
        "c@example.com": "accepted",
    }


def test_refusals_of_some_before_the_connection_died_are_no_refusal_of_all(office):
    cut = ProviderError("smtp_421", "too many errors", error_class=ErrorClass.UNAVAILABLE)
    unknown = RecipientOutcome(State.REFUSED, "554", "5.7.1 no", Reach.ALL)
    office.provider.send = lambda *_: SendResult({"a@example.com": unknown}, cut_short=cut)
    id_ = office.enqueue(to=["a@example.com", "b@example.com"])
    office.deliver(id_)

    row = office.row(id_)
    assert (row["status"], row["error_code"], row["outcomes"]["a@example.com"]["state"]) == (
        "PENDING",
        "smtp_421",
        "refused",
    )
    assert held(office) == [("unavailable", "smtp_421")]


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("mail"), st.integers(0, 30), st.sampled_from(["HELLO", "OTHER", "ODD"])),
        st.tuples(st.just("account"), st.booleans(), st.none()),
    ),
    min_size=5,
    max_size=40,
)


@given(steps=STEPS)
@settings(max_examples=15, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_a_closed_account_fails_no_mail_and_an_odd_template_holds_no_provider(office, account, steps):
    """Whatever comes in whatever order: in the end each mail is SENT, but for those that are refused themselves."""
    office.connection.execute("TRUNCATE email_messages, email_attempts, outbox_holds, outbox_provider_records CASCADE")
    for name in ("OTHER", "ODD"):
        office.template(name, body="x")
    (office.folder / "ODD" / "subject.txt").write_text("Odd one")
    account.odd_subjects, account.odd_recipients, account.closed = {b"Subject: Odd one"}, {"reader7@example.com"}, False
    office.others_pass()
    ids, was_closed = [], False
    for kind, value, template in steps:
        if kind == "account":
            account.closed = value
            was_closed = was_closed or value
            continue
        ids.append(office.enqueue(to=f"reader{value}@example.com", template=template))
        allow_early_probe(office)
        office.deliver(ids[-1])
        if not was_closed and template != "ODD" and value != 7:
            assert statuses(office, ids[-1:]) == ["SENT"]

    account.closed = False
    settle_beside_healthy_traffic(office, ids)
    rows = [office.row(id_) for id_ in ids]
    own = [row["template"] == "ODD" or row["to"] == ["reader7@example.com"] for row in rows]
    assert held(office) == []
    assert [row["status"] for row, odd in zip(rows, own, strict=True) if odd] == ["FAILED"] * sum(own)
    # A closed account that nobody could tell from an odd mail: a single rejection between two successes.
    failed = [row for row, odd in zip(rows, own, strict=True) if not odd and row["status"] != "SENT"]
    assert {row["error_code"] for row in failed} <= {"smtp_554"}
    assert len(failed) == 0 or was_closed
