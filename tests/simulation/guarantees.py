"""The guarantees, checked against the ground truth. Each check yields a description of every violation."""

from tests.simulation import scenarios
from tests.simulation.scenarios import HIGH, NO_RESPONSE, UNSUPPORTED
from tests.simulation.simulator import RETRY, THRESHOLD

UNRECOGNISED_PERMANENT = (scenarios.REJECTED, scenarios.REJECTED_OTHERWISE, scenarios.RELAY_DENIED)


def good_messages_are_sent(run):
    for message in run.messages.values():
        if message.defect or message.status == "SENT":
            continue
        if message.status != "FAILED" or not (_may_have_arrived(message) or _was_rejected_alone(run, message)):
            yield f"good message {message.id} ended {message.status}"


def _may_have_arrived(message):
    unknown = sum(call.response is NO_RESPONSE for call in message.calls)
    return unknown >= (1 if message.at_most_once else RETRY.max_attempts)


def _was_rejected_alone(run, message):
    """The documented limit: no policy can tell such a permanent rejection from one that the message deserved."""
    last = message.calls[-1]
    calls = [call for call in run.calls if call.provider is last.provider]
    successes = [call.claimed_at for call in calls if call.response is None]
    since = max((at for at in successes if at < last.ended_at), default=0)
    until = min((at for at in successes if at > last.ended_at), default=run.now)
    rejected = {call.message for call in calls if call.provider_fault and since <= call.ended_at <= until}
    return last.response in UNRECOGNISED_PERMANENT and rejected == {message}


def urgent_messages_are_not_delayed(run):
    if not run.scenario.healthy:
        return
    for message in run.messages.values():
        if message.priority == HIGH and not message.defect:
            delay = message.finished_at - message.created_at - _get_queueing_seconds(run, message)
            if delay > 5:
                yield f"urgent message {message.id} was delayed by {delay:.1f} s"


def _get_queueing_seconds(run, message):
    """The time spent on the first tries of earlier urgent messages, which good ones would have needed too."""
    ahead = [
        call
        for other in run.messages.values()
        if other.priority == HIGH and other.created_at < message.created_at
        for call in other.calls
        if call.claimed_at == other.calls[0].claimed_at and call.ended_at > message.created_at
    ]
    return sum(call.ended_at - call.started_at for call in ahead) / run.scenario.threads


def unlike_messages_are_not_delayed(run):
    senders = {message.traits["from"] for message in run.scenario.messages}
    if run.scenario.healthy and run.scenario.threads >= len(run.scenario.messages) and len(senders) <= 8:
        first = next((message for message in run.scenario.messages if message.traits["from"] == "rare"), None)
        if first and first.claims > 1:
            yield f"message {first.id} waited, although no message from its address had failed"


def new_messages_are_tried_promptly(run):
    if run.scenario.healthy and len(run.scenario.messages) < 100:
        for message in list(run.messages.values())[len(run.scenario.messages) :]:
            if message.finished_at - message.created_at > 15:
                yield f"message {message.id} waited {message.finished_at - message.created_at:.0f} s"


def bad_messages_fail(run):
    for message in run.messages.values():
        if message.defect is scenarios.UNVERIFIED_FROM:
            if message.status == "FAILED" and run.scenario.healthy:
                yield f"message {message.id} failed instead of waiting for the operator"
        elif message.defect and message.status != "FAILED":
            yield f"bad message {message.id} ended {message.status}"


def bad_messages_have_bounded_attempts(run):
    """Count the rejections that follow a success. Those in between are probes, which are bounded by time."""
    limits = {scenarios.UNKNOWN_USER: 1, scenarios.UNKNOWN_DOMAIN: RETRY.max_attempts if run.scenario.healthy else 30}
    limits |= dict.fromkeys(UNRECOGNISED_PERMANENT, 5 if run.scenario.healthy else 25)
    limits[scenarios.DEFERRED] = 10 if run.scenario.healthy else 30
    rounds, successes = {}, dict.fromkeys(run.scenario.providers, 0)
    for call in run.calls:
        if call.response is None:
            successes[call.provider] = max(successes[call.provider], call.claimed_at)
        elif call.response in limits and not call.provider_fault:
            times = rounds.setdefault((call.message, call.provider), [])
            if not times or successes[call.provider] > times[-1] or call.response.reach == "one":
                times.append(call.ended_at)
    for (message, _), times in rounds.items():
        if len(times) > limits[message.defect]:
            yield f"bad message {message.id} was rejected in {len(times)} rounds"


def bad_messages_do_not_reopen_the_circuit(run):
    for opening in run.openings if run.scenario.healthy else ():
        first = next(call for call in opening.message.calls if call.provider is opening.provider)
        successes = (call for call in run.calls if call.response is None and call.provider is opening.provider)
        if opening.response.reach == "one" or any(
            first.ended_at < call.claimed_at and call.ended_at < opening.ended_at for call in successes
        ):
            yield f"message {opening.message.id} opened the circuit, although it was known to be at fault"


def calls_during_an_outage_are_bounded(run):
    for provider in run.scenario.providers:
        calls = [call for call in run.calls if call.provider is provider and call.provider_fault]
        if not provider.outage or not calls:
            continue
        seconds, messages = provider.outage[1] - provider.outage[0], {call.message for call in calls}
        in_flight = min(run.scenario.threads, len(messages))
        allowed = 2 * in_flight + 4 * THRESHOLD + seconds / 120
        if provider.error is scenarios.SLOW_DOWN:
            allowed += 60 * in_flight
        elif provider.error in (*UNRECOGNISED_PERMANENT, scenarios.DEFERRED):
            # An inferred circuit gives one try to each urgent message, and to other messages at a limited rate.
            urgent = sum(message.priority == HIGH for message in messages)
            allowed += urgent + min(len(messages) - urgent, 24 + min(seconds, 100 + seconds / 10))
        # A bad message that gets its usual rejection stays on its own retry schedule.
        counted = sum(call.message.defect is not provider.error for call in calls)
        if counted > allowed:
            yield f"{counted} calls during {seconds:.0f} s of {provider.error.signature}; {allowed:.0f} are allowed"


def failing_logins_are_only_probed(run):
    for provider in run.scenario.providers:
        opened = next((c for c in run.openings if c.provider is provider and c.response is scenarios.BAD_LOGIN), None)
        calls = [c for c in run.calls if opened and c.provider is provider and c.response is scenarios.BAD_LOGIN]
        if any(0 < call.started_at - opened.ended_at < 10 for call in calls):
            yield "a login was tried within 10 s after the circuit opened"


def retry_after_is_honoured(run):
    for provider in run.scenario.providers:
        calls = [call for call in run.calls if call.provider is provider]
        for at in (call.ended_at for call in calls if call.response is scenarios.RETRY_AFTER):
            if any(at < call.started_at < at + 300 for call in calls):
                yield "the provider was called during its Retry-After"


def duplicates_are_bounded(run):
    for message in run.messages.values():
        unknown = [call for call in message.calls if call.response is NO_RESPONSE]
        if len(unknown) > RETRY.max_attempts or (message.at_most_once and unknown and unknown[0] != message.calls[-1]):
            yield f"message {message.id} may have been delivered too often"


def a_healthy_fallback_is_used(run):
    first, *fallbacks = run.scenario.providers
    if fallbacks and not fallbacks[0].error and first.error in (scenarios.UNREACHABLE, scenarios.BAD_LOGIN):
        for message in run.messages.values():
            can_go = not message.defect and all(call.response is not UNSUPPORTED for call in message.calls)
            if can_go and message.priority == HIGH and message.claims > 1:
                yield f"message {message.id} waited for its first provider"


def circuits_close_after_recovery(run):
    for provider, record in run.records.items():
        calls = [call for call in run.calls if call.provider is provider]
        last_failure_at = max((call.ended_at for call in calls if call.response), default=0)
        if record.circuit and any(call.started_at > last_failure_at + 1 for call in calls):
            yield "the circuit stayed open after a success"


GUARANTEES = (
    circuits_close_after_recovery,
    good_messages_are_sent,
    urgent_messages_are_not_delayed,
    unlike_messages_are_not_delayed,
    new_messages_are_tried_promptly,
    bad_messages_fail,
    bad_messages_have_bounded_attempts,
    bad_messages_do_not_reopen_the_circuit,
    calls_during_an_outage_are_bounded,
    failing_logins_are_only_probed,
    retry_after_is_honoured,
    duplicates_are_bounded,
    a_healthy_fallback_is_used,
)
