"""The guarantees of the failure policy. Each check reads a ``Run`` and yields a description of every violation."""

from collections import Counter
from itertools import pairwise

from tests.simulation.replies import is_explicit_rejection, is_unknown_outcome
from tests.simulation.scenarios import HIGH
from tests.simulation.system import THREADS

URGENT_DELAY_SECONDS = 5
OTHER_KIND_DELAY_SECONDS = 15
_THRESHOLD = 5
_LEASE_SECONDS = 122
_RECOVERY_SECONDS = 150
"""The longest probe interval, and the time to release a backlog."""


def check_isolation(run):
    """Bad messages barely delay a good message that is urgent or of another kind."""
    scenario, pauses = run.scenario, _list_honoured_pauses(run)
    for position, message in enumerate(scenario.messages):
        providers = scenario.get_providers(message)
        bad_kinds = {other.kind for other in scenario.messages if other.rejection}
        if message.rejection or message.action or (message.priority != HIGH and message.kind in bad_kinds):
            continue
        if any(each.provider in providers for each in scenario.faults) or _is_blocked(run, position):
            continue
        calls, row = _list_calls(run, position), run.rows[position]
        ready_at = max(
            [message.at, *(run.rows[each].ended_at or float("inf") for each in _list_earlier(run, position))]
        )
        tried_at = calls[0].started_at if calls else row.ended_at or scenario.stop_at or float("inf")
        delay = (
            tried_at
            - ready_at
            - _measure_ordinary_wait(run, [p for p in pauses if p.provider in providers], ready_at, tried_at)
        )
        if delay > (URGENT_DELAY_SECONDS if message.priority == HIGH else OTHER_KIND_DELAY_SECONDS):
            yield f"good message {position} was delayed by {delay:.1f} s"
        if len(calls) > 1 and not calls[0].killed:
            yield f"good message {position} needed {len(calls)} calls to a healthy provider"


def check_recovery(run):
    """After a provider's last fault, bad messages of other kinds do not hold up a message that failed at most once."""
    scenario, pauses = run.scenario, _list_honoured_pauses(run)
    bad_kinds = {message.kind for message in scenario.messages if message.rejection}
    for position, message in enumerate(scenario.messages):
        row, providers = run.rows[position], scenario.get_providers(message)
        if message.kind in bad_kinds or message.key or message.action or row.status != "SENT":
            continue
        ends = [fault.at + fault.seconds for fault in scenario.faults if fault.provider in providers]
        ready_at = max([message.at, *ends])
        own_pauses = [pause for pause in pauses if pause.provider in providers]
        delay = row.ended_at - ready_at - _measure_ordinary_wait(run, own_pauses, ready_at, row.ended_at)
        if delay > _RECOVERY_SECONDS and len(_list_calls(run, position)) <= 2:
            yield f"good message {position} was sent {delay:.1f} s after the provider had recovered"


def check_requested_pauses(run):
    """A provider gets no call during a pause that it requested, unless the request came for a suspect message."""
    for pause in _list_honoured_pauses(run):
        ends_at = pause.ended_at + pause.reply.pause_seconds
        if any(each.action == "resume" and pause.ended_at <= each.at <= ends_at for each in run.scenario.interruptions):
            continue
        for call in run.calls:
            # A thread that is already waiting for a slot of the rate limit still sends.
            if call.provider == pause.provider and pause.ended_at + 1 < call.started_at < ends_at - 0.01:
                yield f"{call.provider} was called at {call.started_at:.1f}, in a pause until {ends_at:.1f}"


def check_good_messages_are_sent(run):
    """A good message reaches every recipient, whatever the provider's faults."""
    for position, message in enumerate(run.scenario.messages):
        row = run.rows[position]
        if message.rejection or _is_blocked(run, position) or _may_fail(run, position):
            continue
        received = {recipient for call in _list_calls(run, position) for recipient in call.received}
        if row.status != "SENT" or len(received) < 1 + message.has_bcc:
            yield f"good message {position} is {row.status} ({row.error_code}) and reached {sorted(received)}"


def check_calls_are_bounded(run):
    """A provider that fails every message is called rarely, however many messages are waiting."""
    scenario = run.scenario
    for fault in scenario.faults:
        if fault.allowance or is_explicit_rejection(fault.reply, scenario.get_protocol(fault.provider)):
            continue
        calls = [c for c in run.calls if c.provider == fault.provider and 0 <= c.started_at - fault.at < fault.seconds]
        calls = [call for call in calls if call.reply == fault.reply and call.caused_by_provider]
        messages = [scenario.messages[position] for position in {call.message for call in calls}]
        first_calls = _THRESHOLD + 2 * THREADS
        if fault.reply.is_connection_failure:
            allowed = first_calls + fault.seconds / 10
        elif fault.reply.pause_seconds:
            allowed = first_calls + THREADS * fault.seconds / fault.reply.pause_seconds
        else:
            allowed = first_calls + min(fault.seconds, 30) + fault.seconds / 3
        if not fault.reply.is_connection_failure or any(c.received for c in run.calls if c.provider == fault.provider):
            allowed += sum(each.priority == HIGH for each in messages)
            # The first few messages of each kind keep their own backoff.
            rare = [kind for kind, number in Counter(each.kind for each in messages).items() if number < _THRESHOLD]
            allowed += _THRESHOLD * len({each.kind for each in messages})
            allowed += sum(each.kind in rare for each in messages) * min(fault.seconds / 2, 15)
        allowed *= 1 + sum(each.action == "resume" for each in scenario.interruptions)
        if len(calls) > allowed and fault.reply.step != "SLOW":
            yield f"{fault.provider} got {len(calls)} calls in {fault.seconds} s, more than {allowed:.0f}"


def check_termination(run):
    """Every message ends, and a bad one does not end as if it had been sent."""
    for position, message in enumerate(run.scenario.messages):
        row, calls = run.rows[position], _list_calls(run, position)
        if row.ended_at is None and not _is_blocked(run, position):
            yield f"message {position} is still {row.status} ({row.error_code})"
        received = {recipient for call in calls for recipient in call.received}
        if row.status == "SENT" and len(received) < (1 if row.error_code else 1 + message.has_bcc):
            yield f"message {position} is SENT ({row.error_code}) but reached {sorted(received)}"


def check_no_duplicates(run):
    """Only a crash or a lost response causes a duplicate, and never of an at-most-once message."""
    for position, message in enumerate(run.scenario.messages):
        calls = _list_calls(run, position)
        copies = max(Counter(recipient for call in calls for recipient in call.received).values(), default=0)
        allowed = 1 + sum(call.killed or (bool(call.reply) and call.reply.step == "LOST") for call in calls)
        if not message.is_event:
            allowed = min(allowed, run.scenario.max_attempts + sum(call.killed for call in calls))
        if copies > (1 if run.scenario.is_at_most_once(message) else allowed):
            yield f"message {position} was received {copies} times"


def check_cancelled_and_expired_are_not_sent(run):
    for call in run.calls:
        message, position = run.scenario.messages[call.message], call.message
        if run.cancellations.get(position, float("inf")) < call.started_at < run.requeues.get(position, float("inf")):
            yield f"message {position} was tried after it had been cancelled"
        expires_at = message.at + (message.expires_after_seconds or float("inf"))
        first_call = call.provider == run.scenario.get_providers(message)[0]
        if first_call and call.started_at > expires_at + 2 and not _waited_for_connection(run, call):
            yield f"message {position} was tried after it had expired"


def check_order(run):
    """Messages with one key arrive in order, and no event overtakes a dead letter."""
    arrived = [call.message for call in run.calls if call.received and call.message not in run.requeues]
    for position in set(arrived):
        if _is_blocked(run, position) and run.requeues.keys().isdisjoint(_list_earlier(run, position)):
            yield f"event {position} overtook a dead letter"
        if set(_list_earlier(run, position)) & set(arrived[arrived.index(position) :]):
            yield f"message {position} overtook an earlier one with its key"


def check_no_flapping(run):
    """Replies do not get a provider reported as failing within a minute of its accepting a message."""
    scenario = run.scenario
    replies = [call.reply for call in run.calls if call.reply]
    if any(reply.is_connection_failure or reply.pause_seconds for reply in replies) or scenario.has_fallback:
        return
    if len({message.is_event for message in scenario.messages}) == 1:
        reports = [at for at, action in run.audit_log if action == "hold"]
        resumed = any(each.action == "resume" for each in scenario.interruptions)
        for earlier, later in pairwise(reports):
            if later - earlier < 59 and not resumed:
                yield f"the provider was reported as failing at {earlier:.1f} and again at {later:.1f}"


CHECKS = (
    check_isolation,
    check_recovery,
    check_requested_pauses,
    check_good_messages_are_sent,
    check_calls_are_bounded,
    check_termination,
    check_no_duplicates,
    check_cancelled_and_expired_are_not_sent,
    check_order,
    check_no_flapping,
)


def find_violations(run, checks=CHECKS):
    """Return the first violation of each failed check, keyed by the check."""
    return {check: violation for check in checks if (violation := next(check(run), None))}


def _list_calls(run, position):
    return [call for call in run.calls if call.message == position]


def _list_earlier(run, position):
    """Return the earlier messages of the same channel with the same ordering key."""
    messages = run.scenario.messages
    key, is_event = messages[position].key, messages[position].is_event
    return [n for n, each in enumerate(messages[:position]) if key and (each.key, each.is_event) == (key, is_event)]


def _is_blocked(run, position):
    """Return whether an event waits behind a dead letter of its entity."""
    earlier = [run.rows[each] for each in _list_earlier(run, position)]
    has_dead_letter = any(row.status == "FAILED" and row.error_code != "cancelled" for row in earlier)
    return run.scenario.messages[position].is_event and has_dead_letter


def _may_fail(run, position):
    """Return whether the manual allows a good message not to reach all of its recipients."""
    scenario, calls = run.scenario, _list_calls(run, position)
    message, row = scenario.messages[position], run.rows[position]
    if position in run.cancellations and position not in run.requeues:
        return True
    if message.expires_after_seconds and (row.ended_at or 0) >= message.at + message.expires_after_seconds:
        return True
    once = scenario.is_at_most_once(message)
    replies = [(call.reply, scenario.get_protocol(call.provider)) for call in calls if call.reply]
    unknown = sum(is_unknown_outcome(*each, at_most_once=once) for each in replies) + sum(c.killed for c in calls)
    if unknown >= (1 if once else scenario.max_attempts) and (once or not message.is_event):
        return True
    # A worker that is killed before its call leaves the same uncertainty.
    killed = any(each.action == "kill" for each in scenario.interruptions)
    if once and killed and row.error_code == "outcome_unknown":
        return True
    return any(is_explicit_rejection(*each) for each in replies)


def _list_honoured_pauses(run):
    """Return the calls that requested a pause, except for messages that had failed before while others succeeded."""
    pauses = []
    for call in run.calls:
        if call.reply and call.reply.pause_seconds and not call.killed:
            calls = [each for each in run.calls if each.provider == call.provider]
            since = (
                max(run.requeues.get(call.message, 0), 0) if run.requeues.get(call.message, 0) < call.ended_at else 0
            )
            failed_at = min(c.ended_at for c in calls if c.message == call.message and c.reply and c.ended_at >= since)
            if not any(each.received and failed_at < each.ended_at < call.ended_at for each in calls):
                pauses.append(call)
    return pauses


def _waited_for_connection(run, call):
    return any(each.ended_at - each.started_at > 1 and each.ended_at <= call.started_at for each in run.calls)


def _measure_ordinary_wait(run, pauses, since, until):
    """Return how much of a period is explained by busy threads, the rate limit, pauses and a killed worker."""
    scenario = run.scenario

    def overlap(start, end):
        return max(0, min(end, until) - max(start, since))

    seconds = sum(overlap(call.started_at, call.ended_at) for call in run.calls) / THREADS
    if scenario.rate_per_second:
        seconds += sum(since <= call.started_at <= until for call in run.calls) * 2 / scenario.rate_per_second
    # After a pause, the relay needs two rounds to send a probe and release the other messages.
    seconds += sum(overlap(each.ended_at, each.ended_at + each.reply.pause_seconds * 1.2 + 2) for each in pauses)
    for each in scenario.interruptions:
        length = {"pause": each.seconds + 2, "kill": _LEASE_SECONDS}.get(each.action, 0)
        seconds += overlap(each.at, each.at + length)
    return seconds
