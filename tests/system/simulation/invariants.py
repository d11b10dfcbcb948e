"""The guarantees of the failure policy and of admission. Each check reads a ``Run`` and describes every violation."""

from bisect import bisect_left
from collections import Counter, defaultdict
from itertools import pairwise
from typing import NamedTuple

from tests.system.simulation.pauses import list_binding_pauses, list_permitted_pauses
from tests.system.simulation.replies import is_explicit_rejection, is_unknown_outcome
from tests.system.simulation.scenarios import BULK, CONNECTIONS, HIGH, PRIMARY

URGENT_DELAY_SECONDS = 5
OTHER_KIND_DELAY_SECONDS = 15
PROMISED_SECONDS = 2
"""The time within which an urgent email starts, apart from waiting for a slot of its provider."""
PROMISED_AFTER_LOSS_SECONDS = 20
"""The same if a failing worker took its id."""
_ADMISSION_SECONDS = 2
"""The time that a message may need to get from its table to a free thread."""
_YIELD_SECONDS = 1.6
"""How long a worker leaves a connection to other workers after a refusal. Urgent email must not wait for this."""
_TURN_TAKING_CALLS = 150
"""The connections that a worker tries, ten a second, before "too many connections" counts as an outage."""
_THRESHOLD = 5
_LEASE_SECONDS = 122
_RECOVERY_SECONDS = 150
"""The longest probe interval, and the time to release a backlog."""


class UrgentDelay(NamedTuple):
    """The delay of an urgent email's first call that no limit refused, while the database and its provider worked."""

    message: int
    seconds: float
    slot_seconds: float
    """The time that it may have needed to get a slot of its provider."""
    was_lost: bool


def measure_urgent_delays(run):
    """Yield the delay of each urgent email that neither an ordering key nor an operator can hold up."""
    scenario, pauses = run.scenario, list_permitted_pauses(run)
    for position, message in enumerate(scenario.messages):
        if message.is_event or message.priority != HIGH or message.key or message.action:
            continue
        provider = scenario.get_providers(message)[0]
        calls = [call for call in _list_calls(run, position) if not call.is_over_limit]
        started_at = calls[0].started_at if calls else run.rows[position].ended_at or scenario.stop_at or float("inf")
        # A claimed email waits for its lease if its worker dies, because others cannot know whether it was sent.
        started_at = min([started_at, *(job.ended_at for job in run.jobs if job.message == position and job.killed)])
        since = message.at
        for start, end in _list_outages(run, provider, pauses):
            if start <= started_at:
                since = max(since, end)
        if since <= started_at:
            slot_seconds = _measure_slot_wait(run, provider, since, started_at)
            yield UrgentDelay(position, started_at - since, slot_seconds, was_lost=position in run.lost)


def check_urgent_email(run):
    """While the database and its provider work, an urgent email starts in the promised time plus the time of a slot."""
    for delay in measure_urgent_delays(run):
        allowed = delay.slot_seconds + (PROMISED_AFTER_LOSS_SECONDS if delay.was_lost else PROMISED_SECONDS)
        if delay.seconds > allowed:
            yield f"urgent email {delay.message} started after {delay.seconds:.1f} s, not within {allowed:.1f} s"


def check_isolation(run):
    """Bad messages barely delay a good message that is urgent or of another kind."""
    scenario, pauses = run.scenario, list_permitted_pauses(run)
    for position, message in enumerate(scenario.messages):
        providers = scenario.get_providers(message)
        bad_kinds = {other.kind for other in scenario.messages if other.rejection}
        if message.rejection or message.action or (message.priority != HIGH and message.kind in bad_kinds):
            continue
        is_impaired = any(each.provider in providers for each in (*scenario.faults, *scenario.limits))
        if is_impaired or _is_blocked(run, position):
            continue
        calls, row = _list_calls(run, position), run.rows[position]
        ready_at = max(
            [message.at, *(run.rows[each].ended_at or float("inf") for each in _list_earlier(run, position))]
        )
        tried_at = calls[0].started_at if calls else row.ended_at or scenario.stop_at or float("inf")
        delay = tried_at - ready_at - _measure_ordinary_wait(run, providers, pauses, ready_at, tried_at)
        if delay > (URGENT_DELAY_SECONDS if message.priority == HIGH else OTHER_KIND_DELAY_SECONDS):
            yield f"good message {position} was delayed by {delay:.1f} s"
        if len(calls) > 1 and not calls[0].killed:
            yield f"good message {position} needed {len(calls)} calls to a healthy provider"


def check_recovery(run):
    """After a provider's last fault, bad messages of other kinds do not hold up a message that failed at most once."""
    scenario, pauses = run.scenario, list_permitted_pauses(run)
    bad_kinds = {message.kind for message in scenario.messages if message.rejection}
    for position, message in enumerate(scenario.messages):
        row, providers = run.rows[position], scenario.get_providers(message)
        if message.kind in bad_kinds or message.key or message.action or row.status != "SENT":
            continue
        ends = [each.at + each.seconds for each in (*scenario.faults, *scenario.limits) if each.provider in providers]
        ready_at = max([message.at, *ends])
        delay = row.ended_at - ready_at - _measure_ordinary_wait(run, providers, pauses, ready_at, row.ended_at)
        if delay > _RECOVERY_SECONDS and len(_list_calls(run, position)) <= 2:
            yield f"good message {position} was sent {delay:.1f} s after the provider had recovered"


def check_requested_pauses(run):
    """A provider gets no call during a pause that it requested, unless the request came for a suspect message."""
    calls = sorted(run.calls, key=lambda call: call.started_at)
    starts = [call.started_at for call in calls]
    for pause in list_binding_pauses(run):
        ends_at = pause.at + pause.seconds
        if any(each.action == "resume" and pause.at <= each.at <= ends_at for each in run.scenario.interruptions):
            continue
        for call in calls[bisect_left(starts, pause.at) : bisect_left(starts, ends_at)]:
            # A thread that is already waiting for a slot of the rate limit still sends.
            if call.provider == pause.provider and pause.at + 1 < call.started_at < ends_at - 0.01:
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
        first_calls = _THRESHOLD + 2 * scenario.threads
        if fault.reply.step == "GREETING" and "too many connections" in fault.reply.text.lower():
            first_calls += _TURN_TAKING_CALLS
        if fault.reply.is_connection_failure:
            allowed = first_calls + fault.seconds / 10
        elif fault.reply.pause_seconds:
            allowed = first_calls + scenario.threads * fault.seconds / fault.reply.pause_seconds
        else:
            allowed = first_calls + min(fault.seconds, 30) + fault.seconds / 3
        if not fault.reply.is_connection_failure or any(c.received for c in run.calls if c.provider == fault.provider):
            allowed += sum(each.priority == HIGH for each in messages)
            allowed += _THRESHOLD * len({each.kind for each in messages})
            allowed += _count_retries_on_own_backoff(scenario, calls, fault)
        allowed *= 1 + sum(each.action == "resume" for each in scenario.interruptions)
        if len(calls) > allowed and fault.reply.step not in {"SLOW", "STUCK"}:
            yield f"{fault.provider} got {len(calls)} calls in {fault.seconds} s, more than {allowed:.0f}"


def _count_retries_on_own_backoff(scenario, calls, fault):
    """Return the retries allowed to the first messages of each kind, until enough of that kind have failed."""
    first_failures = defaultdict(dict)
    for call in calls:
        first_failures[scenario.messages[call.message].kind].setdefault(call.message, call.started_at)
    retries = 0
    for failures in first_failures.values():
        times = sorted(failures.values())
        if len(times) < _THRESHOLD:
            retries += len(times) * min(fault.seconds / 2, 15)
        else:
            # The wait starts at 2 s and grows, so this is an upper bound.
            retries += sum(min((times[_THRESHOLD - 1] - at) / 2, 15) for at in times[:_THRESHOLD])
    return retries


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
        allowed = 1 + sum(call.killed or (bool(call.reply) and call.reply.step in {"LOST", "STUCK"}) for call in calls)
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
    if len({scenario.get_providers(message) for message in scenario.messages}) == 1:
        reports = [at for at, action in run.audit_log if action == "hold"]
        resumed = any(each.action == "resume" for each in scenario.interruptions)
        for earlier, later in pairwise(reports):
            if later - earlier < 59 and not resumed:
                yield f"the provider was reported as failing at {earlier:.1f} and again at {later:.1f}"


def check_limits(run):
    """No provider gets more calls at once, or in one second, than its limits allow."""
    scenario = run.scenario
    for provider in sorted({call.provider for call in run.calls}):
        calls = [call for call in run.calls if call.provider == provider]
        for since, _, number in _count_overlaps(calls):
            if number > scenario.get_concurrency(provider):
                yield f"{provider} had {number} calls at once at {since:.2f}"
        if rate := scenario.rate_per_second:
            for first, last in zip(calls, calls[rate + 1 :], strict=False):
                if last.started_at - first.started_at < 1:
                    yield f"{provider} got {rate + 2} calls in the second from {first.started_at:.2f}"


def check_no_claims_for_limits(run):
    """A message is not claimed only to be released for a limit, unless it is a fallback's or the server reveals it."""
    scenario = run.scenario
    pausing_calls = [call for call in run.calls if call.reply and call.reply.pause_seconds]
    for job in run.jobs:
        if any(each.message == job.message and job.started_at <= each.at <= job.ended_at for each in run.refusals):
            continue
        first, *fallbacks = scenario.get_providers(scenario.messages[job.message])
        # A claim cannot foresee the pause that the reply to another message requests.
        if any(call.provider == first and job.started_at < call.ended_at <= job.ended_at for call in pausing_calls):
            continue
        has_failed = any(call.provider == first and call.reply and call.ended_at <= job.ended_at for call in run.calls)
        was_paused = any(each.provider == first and each.at <= job.ended_at for each in scenario.interruptions)
        if job.released_for == "limit_reached" and not (fallbacks and (has_failed or was_paused)):
            yield f"message {job.message} was claimed at {job.started_at:.2f}, and released for a limit"


def check_providers_are_independent(run):
    """A message for a healthy provider never waits for another provider, such as that of a broken account."""
    for position, providers, tried_at in _list_first_tries_at_healthy_providers(run):
        since = run.scenario.messages[position].at
        busy = [(call.started_at, call.ended_at) for call in run.calls if call.provider in providers]
        delay = tried_at - since - _measure_overlap(busy, since, tried_at)
        delay -= _measure_imposed_wait(run, providers, since, tried_at)
        if delay > _ADMISSION_SECONDS:
            yield f"message {position} waited {delay:.1f} s although {providers[0]} was free"


def check_priorities(run):
    """An urgent message for a healthy provider is not overtaken by the provider's backlog."""
    messages = run.scenario.messages
    for position, providers, tried_at in _list_first_tries_at_healthy_providers(run):
        since = messages[position].at
        ready_at = since + _ADMISSION_SECONDS / 2 + _measure_interruptions(run, providers, since, tried_at)
        earlier = [call for call in run.calls if call.provider in providers and ready_at < call.started_at < tried_at]
        overtaking = sum(messages[call.message].priority != HIGH for call in earlier)
        if messages[position].priority == HIGH and overtaking >= run.scenario.threads:
            yield f"urgent message {position} was overtaken by {overtaking} others"


def check_throttled_urgent_email_is_next(run):
    """No bulk email overtakes an urgent email that a provider's limit has refused."""
    scenario, messages = run.scenario, run.scenario.messages
    for refused in run.calls:
        message = messages[refused.message]
        if not refused.is_over_limit or message.priority != HIGH or message.is_event or message.action:
            continue
        if message.rejection or scenario.interruptions or any(f.provider == refused.provider for f in scenario.faults):
            continue
        retries = [
            call.started_at for call in _list_calls(run, refused.message) if call.started_at > refused.started_at
        ]
        for call in run.calls:
            is_bulk = call.provider == refused.provider and messages[call.message].priority == BULK
            if is_bulk and call.received and refused.ended_at < call.started_at < min(retries, default=0):
                yield f"bulk email {call.message} overtook throttled urgent email {refused.message}"


def check_own_server_and_credentials(run):
    """A message goes only to its own providers, and only with the credentials that they issued."""
    for call in run.calls:
        if call.provider not in run.scenario.get_providers(run.scenario.messages[call.message]):
            yield f"message {call.message} went to {call.provider}"
        for issuer in sorted(call.issuers - {call.provider}):
            yield f"message {call.message} went to {call.provider} with the credentials of {issuer or 'nobody'}"


CHECKS = (
    check_urgent_email,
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
    check_limits,
    check_no_claims_for_limits,
    check_providers_are_independent,
    check_priorities,
    check_throttled_urgent_email_is_next,
    check_own_server_and_credentials,
)


def find_violations(run, checks=CHECKS):
    """Return the first violation of each failed check, keyed by the check."""
    return {check: violation for check in checks if (violation := next(check(run), None))}


def _list_calls(run, position):
    return [call for call in run.calls if call.message == position]


def _list_earlier(run, position):
    """Return the messages that this one waits for. An account's email shares its keys, and no destination does."""
    scenario = run.scenario

    def get_key(message):
        return message.account, message.key, message.is_event and scenario.get_providers(message)

    message = scenario.messages[position]
    earlier = scenario.messages[:position] if message.key else ()
    passes_bulk = not message.is_event and message.priority != BULK
    return [
        number
        for number, each in enumerate(earlier)
        if get_key(each) == get_key(message) and not (passes_bulk and each.priority == BULK)
    ]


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


def _waited_for_connection(run, call):
    return any(each.ended_at - each.started_at > 1 and each.ended_at <= call.started_at for each in run.calls)


def _list_first_tries_at_healthy_providers(run):
    """Yield the position, providers and time of the first call of each plain message whose providers never fail."""
    scenario = run.scenario
    failing = {call.provider for call in run.calls if call.reply}
    for position, message in enumerate(scenario.messages):
        providers = scenario.get_providers(message)
        if failing.isdisjoint(providers) and not (message.key or message.action):
            never_at = run.rows[position].ended_at or scenario.stop_at or float("inf")
            yield position, providers, next((call.started_at for call in _list_calls(run, position)), never_at)


def _count_overlaps(activities):
    """Yield the start and end of each period in which the same number of calls or jobs ran, with that number."""
    changes = sorted(change for each in activities for change in ((each.started_at, 1), (each.ended_at, -1)))
    number = 0
    for (since, change), (until, _) in pairwise(changes):
        number += change
        if until > since:
            yield since, until, number


def _measure_overlap(periods, since, until):
    return sum(max(0, min(end, until) - max(start, since)) for start, end in periods)


def _measure_interruptions(run, providers, since, until):
    """Return how much of a period is explained by an operator's pause of these providers, or by a failing worker."""
    periods = []
    for each in run.scenario.interruptions:
        if each.action == "kill":
            periods.append((each.at, each.at + _LEASE_SECONDS))
        elif each.action in {"cut off", "read-only"}:
            periods.append((each.at, each.at + each.seconds + PROMISED_AFTER_LOSS_SECONDS))
        elif each.action == "pause" and each.provider in providers:
            periods.append((each.at, each.at + each.seconds + 2))
    return _measure_overlap(periods, since, until)


def _list_outages(run, provider, pauses):
    """Yield the start and end of each period in which the promise about urgent email does not apply."""
    for each in run.scenario.interruptions:
        if each.action == "read-only" or (each.action == "pause" and each.provider == provider):
            yield each.at, each.at + each.seconds
    for pause in pauses:
        if pause.provider == provider:
            yield pause.at, pause.at + pause.seconds * 1.2
    for fault in run.scenario.faults:
        if fault.provider == provider:
            # The service learns from a probe that the provider works again.
            ends_at = fault.at + fault.seconds
            answers = [c.ended_at for c in run.calls if c.provider == fault.provider and c.started_at >= ends_at]
            yield fault.at, min([*answers, ends_at + _RECOVERY_SECONDS])


def _measure_slot_wait(run, provider, since, until):
    """Return the time for one slot of the provider to become free, and for other urgent email to use theirs."""
    scenario, rate = run.scenario, run.scenario.rate_per_second
    calls = [call for call in run.calls if call.provider == provider and call.started_at < until]
    calls = [call for call in calls if call.ended_at > since]
    urgent = [call for call in calls if scenario.messages[call.message].priority == HIGH]
    seconds = (1 + len(urgent)) / rate if rate else 0.0
    slots = scenario.get_concurrency(provider)
    recent = [call for call in run.calls if call.provider == provider and since - 60 < call.ended_at < until]
    if any(call.reply and call.reply.is_overload and not call.is_over_limit for call in recent):
        # After refusals that revealed no limit, the learned rate for urgent email may be as low as one a second.
        seconds = max(seconds, len(urgent))
    for limit in scenario.list_limits(provider):
        if limit.kind == CONNECTIONS:
            slots = min(slots, limit.size)
        else:
            seconds = max(seconds, len({call.message for call in urgent if call.received}) / limit.size)
    if any(number >= slots for _, _, number in _count_overlaps(calls)):
        seconds += max(call.ended_at - call.started_at for call in calls)
        seconds += sum(call.ended_at - call.started_at for call in urgent) / slots
    return seconds


def _measure_imposed_wait(run, providers, since, until):
    """Return how much of a period is explained by the rate limit, refused connections and interruptions."""
    seconds = _measure_interruptions(run, providers, since, until)
    if PRIMARY in providers:
        seconds += _measure_overlap([(each.at, each.at + _YIELD_SECONDS) for each in run.refusals], since, until)
    if rate := run.scenario.rate_per_second:
        seconds += (
            sum(call.provider in providers and since <= call.started_at <= until for call in run.calls) * 2 / rate
        )
    return seconds


def _measure_ordinary_wait(run, providers, pauses, since, until):
    """Return how much of a period is explained by busy threads, limits, pauses and a killed worker."""
    seconds = _measure_imposed_wait(run, providers, since, until)
    for call in run.calls:
        if call.provider in providers:
            slots = run.scenario.get_concurrency(call.provider)
            seconds += _measure_overlap([(call.started_at, call.ended_at)], since, until) / slots
    # After a pause, the relay needs two rounds to send a probe and release the other messages.
    own = [each for each in pauses if each.provider in providers]
    return seconds + _measure_overlap([(each.at, each.at + each.seconds * 1.2 + 2) for each in own], since, until)
