"""Alert debouncing and grouping: computes the next notification state from the current problems.

An alert fires only after its problem has persisted for a while, so that restarts cause no notifications, and
resolves only after the problem has stayed absent. Alerts that fire at about the same time are grouped into
one message. Each state transition is committed atomically with its message, so two leaders cannot both make
it.

Alerts are identified by problem type and object ID, because titles contain names and numbers that change.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from manager.diagnostics.checks.cluster.forecasts import FORECAST_PREFIX
from manager.diagnostics.checks.cluster.receivers import DROPPED_REPORT_PERIOD, RECEIVER_FAILURE_TYPE
from manager.diagnostics.problem import DEPLOYMENT_QUALIFIER, Problem, Remediation
from manager.queries.services.image_versions import is_automatic_update
from manager.queries.stacks.revisions import describe_origin, find_service_revision
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id, IdGenerator
from shoal_common.api.operations.notifications import (
    Alert,
    DeliveryFailure,
    Notification,
    NotificationEvent,
    NotificationState,
    Receiver,
)
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind, UpdateState
from shoal_common.text.escape import escape_control_chars, truncate_preserving_urls

FIRING_DELAY = 10.0
"""Seconds a problem must persist before its alert fires."""
MAX_GROUP_WAIT = 30.0
"""Maximum seconds to hold an alert in order to group it with later ones."""
RESOLVE_DELAY = 30.0
"""Seconds a problem must be absent before its alert resolves. Suppresses flapping."""
RESOLVE_DELAY_OVERRIDES = {
    "load": 900.0,
    "image-gone": 300.0,
    f"{FORECAST_PREFIX}disk": 6 * 3600.0,
    f"{FORECAST_PREFIX}memory": 6 * 3600.0,
}
"""Longer delays for forecasts, which may flap, and for problems that a new leader detects late because they
are not in the store.
"""
RECENT_UPDATE_WINDOW = 600 * SECOND
"""Only updates completed within this window are reported. The stored state prevents repeats after a leader
change.
"""
MAX_PENDING_MESSAGES = 100
"""Queue limit for undelivered messages. The oldest are dropped first."""
MAX_FIRING_ALERTS = 200
"""Limit on concurrently firing alerts. `shoal status` still shows all problems."""
MAX_TEXT_LENGTH = 400

AlertKey = tuple[str, Id]
"""(problem type, object ID)."""


class AlertTimers(NamedTuple):
    """Debounce timers on the leader's monotonic clock. A leader change resets them."""

    active_since: Mapping[AlertKey, float] = {}
    absent_since: Mapping[AlertKey, float] = {}
    """When the problem behind each firing alert disappeared."""


class Observations(Struct, frozen=True, kw_only=True):
    """Input to one planning pass: current problems, completed updates and delivery results."""

    problems: Sequence[Problem] = ()
    updates: Mapping[str, Alert] = {}
    """Result of `find_completed_updates`."""
    delivered: Collection[tuple[Id, str]] = ()
    """Deliveries since the last commit, as (message ID, receiver key)."""
    errors: Mapping[str, str] = {}
    """Last delivery error, by receiver key."""
    dropped: Mapping[tuple[Id, str], str] = {}
    """Rejection reason of each dropped message, by (message ID, receiver key)."""


def alert_keys(problem: Problem | Alert) -> tuple[AlertKey, ...]:
    return tuple((problem.type_key[:MAX_TEXT_LENGTH], object_id) for object_id in problem.ids or ("",))


# -- Receiver filtering --------------------------------------------------------------------------------------
def is_subscribed(receiver: Receiver, alert: Alert) -> bool:
    """Return True if the receiver subscribes to the alert. Receivers are not sent their own failures."""
    if alert.type_key.startswith(FORECAST_PREFIX):
        return NotificationEvent.SOON in receiver.events or not receiver.has_explicit_events
    events = {NotificationEvent.PROBLEMS}
    if alert.kind == Kind.NODE:
        events.add(NotificationEvent.NODES)
    if alert.type_key.startswith(("update-", "deployment-")) or alert.type_key.endswith(DEPLOYMENT_QUALIFIER):
        events.add(NotificationEvent.DEPLOYS)
    return bool(events & receiver.events) and alert.type_key != f"{RECEIVER_FAILURE_TYPE} {receiver.key}"


def filter_for_receiver(receiver: Receiver, message: Notification) -> Notification:
    """Return the message with only the alerts that the receiver subscribes to."""
    return replace(
        message,
        firing=tuple(alert for alert in message.firing if is_subscribed(receiver, alert)),
        resolved=tuple(alert for alert in message.resolved if is_subscribed(receiver, alert)),
        updates=message.updates if NotificationEvent.DEPLOYS in receiver.events else (),
    )


def has_alerts(message: Notification) -> bool:
    return bool(message.firing or message.resolved or message.updates)


def split_message(message: Notification) -> list[Notification]:
    """Split a message into one per alert. IDs are deterministic, so that receivers can deduplicate."""
    empty = replace(message, firing=(), resolved=(), updates=())
    parts = [replace(empty, firing=(alert,)) for alert in message.firing]
    parts += [replace(empty, resolved=(alert,)) for alert in message.resolved]
    parts += [replace(empty, updates=(alert,)) for alert in message.updates]
    return [replace(part, id=f"{message.id}-{number}") for number, part in enumerate(parts, 1)]


# -- Planning ------------------------------------------------------------------------------------------------
def update_timers(
    timers: AlertTimers, firing: Iterable[Alert], problems: Sequence[Problem], at: float
) -> AlertTimers:
    """Start or clear the timers of problems that have appeared or disappeared."""
    keys = set(chain(*map(alert_keys, problems)))
    missing = set(chain(*map(alert_keys, firing))) - keys
    return AlertTimers(
        active_since={key: timers.active_since.get(key, at) for key in keys},
        absent_since={key: timers.absent_since.get(key, at) for key in missing},
    )


def plan_notifications(
    previous: NotificationState | None,
    receivers: Sequence[Receiver],
    observations: Observations,
    *,
    timers: AlertTimers,
    at: float,
    wall_time: int,
    generate_id: IdGenerator,
) -> NotificationState | None:
    """Return the next notification state: `previous` if nothing changed, or None if there are no receivers.

    `at` is on the same monotonic clock as `timers`. `wall_time` is in Unix nanoseconds.
    """
    if not receivers:
        # Discard the state, so that a receiver added later gets all current problems.
        return None
    # Skip updates that completed before the first receiver was added.
    completed_updates = () if previous is None else _find_new_updates(previous, observations)
    stored = NotificationState() if previous is None else previous

    new_alerts = _find_new_alerts(stored.notified, observations.problems, timers, at, wall_time)
    resolved = _find_resolved_alerts(stored.notified, timers, at)
    still_firing, resolved_alerts = [], []
    for alert in stored.notified:
        if alert in resolved:
            resolved_alerts.append(_build_resolved_alert(alert, observations.problems))
        else:
            still_firing.append(alert)

    # New receivers get all firing alerts; existing receivers get only the changes.
    pending = _filter_pending(stored.queue, receivers, observations)
    new_receivers, existing_receivers = list[Receiver](), list[Receiver]()
    for receiver in receivers:
        group = existing_receivers if receiver.key in stored.receivers else new_receivers
        group.append(receiver)
    messages = (
        (Notification(id="", at=wall_time, firing=(*still_firing, *new_alerts)), new_receivers),
        (
            Notification(
                id="",
                at=wall_time,
                firing=new_alerts,
                resolved=tuple(resolved_alerts),
                updates=completed_updates,
            ),
            existing_receivers,
        ),
    )
    for message, group in messages:
        receiver_keys = tuple(
            receiver.key for receiver in group if has_alerts(filter_for_receiver(receiver, message))
        )
        if receiver_keys:
            pending.append(replace(message, id=generate_id(), pending_receivers=receiver_keys))

    state = NotificationState(
        receivers=tuple(receiver.key for receiver in receivers),
        notified=(*still_firing, *new_alerts),
        queue=tuple(pending[-MAX_PENDING_MESSAGES:]),
        updates=tuple(observations.updates),
        failures=_update_receiver_failures(stored.failures, receivers, observations, wall_time),
    )
    # Avoid a write if the only change is that updates have aged out of the window.
    is_unchanged = replace(state, updates=stored.updates) == stored and {*state.updates} <= {*stored.updates}
    return previous if is_unchanged and previous is not None else state


def _find_new_updates(previous: NotificationState, observations: Observations) -> tuple[Alert, ...]:
    return tuple(alert for name, alert in observations.updates.items() if name not in previous.updates)


def _find_new_alerts(
    firing: Sequence[Alert], problems: Sequence[Problem], timers: AlertTimers, at: float, wall_time: int
) -> tuple[Alert, ...]:
    """Return the alerts to fire now, or none while waiting to group them with more recent problems."""
    firing_keys = set(chain(*map(alert_keys, firing)))
    candidates: list[tuple[float, Problem]] = []
    for problem in problems:
        start_times = [timers.active_since[key] for key in alert_keys(problem) if key not in firing_keys]
        if start_times:
            # A problem's age is that of its oldest unreported object.
            candidates.append((at - min(start_times), problem))
    ages = [age for age, _ in candidates]
    max_age, min_age = max(ages, default=0.0), min(ages, default=0.0)
    # Bound the wait, because new problems may keep arriving.
    if max_age < FIRING_DELAY or (min_age < FIRING_DELAY and max_age < MAX_GROUP_WAIT):
        return ()
    due = [
        _build_alert(problem, wall_time, firing_keys) for age, problem in candidates if age >= FIRING_DELAY
    ]
    # Alerts over the limit fire after others resolve.
    return tuple(due[: max(0, MAX_FIRING_ALERTS - len(firing))])


def _find_resolved_alerts(firing: Iterable[Alert], timers: AlertTimers, at: float) -> frozenset[Alert]:
    """Return the alerts to resolve now. The problem must be absent for all of an alert's objects."""
    remaining = {}
    for alert in firing:
        keys = alert_keys(alert)
        end_times = [timers.absent_since[key] for key in keys if key in timers.absent_since]
        if len(end_times) == len(keys):
            absent_for = at - max(end_times)
            # The type may be followed by a subject, as in `soon-disk /var`.
            remaining[alert] = (
                RESOLVE_DELAY_OVERRIDES.get(alert.type_key.partition(" ")[0], RESOLVE_DELAY) - absent_for
            )

    resolved = set()
    has_resolving_alerts = False
    for alert, seconds in remaining.items():
        if seconds <= 0:
            resolved.add(alert)
        elif seconds < RESOLVE_DELAY:
            has_resolving_alerts = True
    # Group resolutions into one message, like new alerts.
    if has_resolving_alerts and min(remaining.values()) > -MAX_GROUP_WAIT:
        return frozenset()
    return frozenset(resolved)


# -- Alerts --------------------------------------------------------------------------------------------------
def _build_alert(problem: Problem, wall_time: int, firing_keys: Collection[AlertKey]) -> Alert:
    """Build an alert for the problem's unreported objects. Other objects stay in their existing alerts."""
    new_keys = [key for key in alert_keys(problem) if key not in firing_keys]
    remediation = Remediation(code="", text="") if problem.remediation is None else problem.remediation
    return Alert(
        type_key=problem.type_key[:MAX_TEXT_LENGTH],
        kind=problem.kind,
        ids=tuple(object_id for _, object_id in new_keys if object_id),
        since=wall_time,
        title=_sanitize(problem.title),
        reason=_sanitize(problem.reason),
        meanwhile=_sanitize(problem.context),
        remediation=_sanitize(remediation.text),
        command=_sanitize(str(remediation.command)),
        origin=_sanitize(str(problem.details.get("origin", ""))),
    )


def _sanitize(text: str) -> str:
    return truncate_preserving_urls(escape_control_chars(text), MAX_TEXT_LENGTH)


def _build_resolved_alert(alert: Alert, problems: Iterable[Problem]) -> Alert:
    """Return the resolved form of an alert, mentioning a problem that still affects its objects."""
    for problem in problems:
        if set(problem.ids) & set(alert.ids):
            return replace(alert, meanwhile=_sanitize(f"ongoing: {problem.title}"))
    return replace(alert, meanwhile="")


def find_completed_updates(snapshot: Snapshot, at: int) -> dict[str, Alert]:
    """Return an alert for each recently completed service update. Failed updates count as problems."""
    alerts = {}
    for service in snapshot.services.values():
        status = service.update_status
        if (
            status is None
            or status.state is not UpdateState.COMPLETED
            or at - status.completed_at > RECENT_UPDATE_WINDOW
        ):
            continue
        title = f"{service.spec.name} was updated"
        image = service.spec.task_template.container.short_image
        if image:
            title += f": {image}"
        if is_automatic_update(service):
            title += " (automatic update)"
        revision = find_service_revision(snapshot, service, service.state_version)
        alerts[f"{service.id}:{status.completed_at}"] = Alert(
            type_key="deploy",
            kind=Kind.SERVICE,
            ids=(service.id,),
            since=status.completed_at,
            title=_sanitize(title),
            origin="" if revision is None else _sanitize(describe_origin(revision)),
        )
    return alerts


# -- Delivery results ----------------------------------------------------------------------------------------
def _filter_pending(
    messages: Iterable[Notification], receivers: Iterable[Receiver], observations: Observations
) -> list[Notification]:
    """Return the messages that are still undelivered to at least one receiver."""
    keys = {receiver.key for receiver in receivers}
    settled = {*observations.delivered, *observations.dropped}
    pending = []
    for message in messages:
        receiver_keys = tuple(
            key for key in message.pending_receivers if key in keys and (message.id, key) not in settled
        )
        if receiver_keys:
            pending.append(replace(message, pending_receivers=receiver_keys))
    return pending


def _update_receiver_failures(
    previous: Iterable[DeliveryFailure],
    receivers: Sequence[Receiver],
    observations: Observations,
    wall_time: int,
) -> tuple[DeliveryFailure, ...]:
    """Apply the delivery results to the receivers' failure records.

    Every change of error causes a write, but retry backoff keeps these rare. Dropped messages are reported
    for a day.
    """
    failures = {receiver.key: DeliveryFailure(key=receiver.key) for receiver in receivers}
    for failure in previous:
        if failure.key in failures:
            failures[failure.key] = failure
    for _, key in observations.delivered:
        if key in failures:
            failures[key] = replace(failures[key], reason="")
    for key, reason in observations.errors.items():
        if key in failures:
            failure = failures[key]
            # An ongoing failure keeps its start time when the error changes.
            since = failure.since if failure.reason else wall_time
            failures[key] = replace(failure, reason=_sanitize(reason), since=since)
    for (_, key), reason in observations.dropped.items():
        if key in failures:
            failure = failures[key]
            failures[key] = replace(
                failure, lost=failure.lost + 1, lost_reason=_sanitize(reason), lost_at=wall_time
            )
    for key, failure in failures.items():
        if failure.lost and wall_time - failure.lost_at > DROPPED_REPORT_PERIOD:
            failures[key] = replace(failure, lost=0, lost_reason="", lost_at=0)
    ordered = (failures[receiver.key] for receiver in receivers)
    return tuple(failure for failure in ordered if failure.reason or failure.lost)
