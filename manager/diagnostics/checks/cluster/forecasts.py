"""Early warnings for disk and memory exhaustion, certificate expiry and aging backups. No I/O.

A forecast is reported once it is likely, and is dropped when the problem occurs and another check takes over.
Forecasts are sorted soonest first.
"""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from math import inf

from manager.data.listing import list_volumes
from manager.diagnostics.problem import Problem, Remediation, RemediationAction
from manager.load.utilization_history import Forecast, memory_limit
from manager.queries.nodes.messages import Message
from manager.store.snapshot import Snapshot
from manager.volumes.schedules import find_scheduled_backups
from manager.web.certificates.messages import format_retry_time, load_command
from manager.web.certificates.plan import find_managed_names, get_acme_settings, get_attempt
from manager.web.certificates.selection import EXPIRY_WARNING_PERIOD, iter_host_certificates
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind, NodeState
from shoal_common.text.humanize import humanize_future_time
from shoal_common.text.suggestion import Suggestion

FORECAST_PREFIX = "soon-"
"""Prefix of the problem type of every forecast."""
DAY = 24 * 3600 * SECOND
RENEWAL_FAILURE_GRACE_PERIOD = DAY
"""How long a renewal may keep failing before it is reported. Retries usually resolve shorter failures."""
CUSTOM_CERT_WARNING_PERIOD = EXPIRY_WARNING_PERIOD + 7 * DAY
"""How long before expiry a user-provided certificate is forecast. At `EXPIRY_WARNING_PERIOD` it becomes a
problem.
"""
MAX_MANUAL_BACKUP_AGE = 7 * DAY
"""Age at which a manual backup triggers a reminder."""


def forecast_problems(snapshot: Snapshot, now: int, forecasts: Sequence[Forecast]) -> Iterator[Problem]:
    """Yield the upcoming problems, soonest first. `now` is the wall-clock time in nanoseconds."""
    upcoming = [
        *_forecast_exhaustion(snapshot, now, forecasts),
        *_check_failing_renewals(snapshot, now),
        *_check_expiring_custom_certificates(snapshot, now),
    ]
    yield from sorted(upcoming, key=lambda problem: problem.expected_at or inf)
    yield from _check_aging_backups(snapshot, now)


def _humanize_time(timestamp: int, now: int) -> str:
    """Format a timestamp so that it stays correct when read later or in another time zone."""
    times = (datetime.fromtimestamp(time // SECOND, UTC) for time in (timestamp, now))
    return humanize_future_time(*times, absolute=True)


# -- disks and memory ----------------------------------------------------------------------------------------
def _forecast_exhaustion(snapshot: Snapshot, now: int, forecasts: Sequence[Forecast]) -> Iterator[Problem]:
    for forecast in forecasts:
        node, service = snapshot.nodes.get(forecast.resource.id), snapshot.services.get(forecast.resource.id)
        if service is not None and service.spec.name:
            yield _task_memory_problem(snapshot, now, forecast)
        # Skip nodes that are not ready, because they have more urgent problems.
        elif node is not None and node.status.state is NodeState.READY:
            if forecast.resource.path:
                yield from _forecast_disk_full(node, now, forecast)
            else:
                yield _node_memory_problem(snapshot, node, now, forecast)


def _forecast_disk_full(node: Node, now: int, forecast: Forecast) -> Iterator[Problem]:
    path, name = forecast.resource.path, node.called
    # The node already reports the disk as full.
    if any(problem["path"] == path for problem in Message.DISK_PROBLEM.find_all(node)):
        return
    percent = f"{forecast.level:.0%}"
    time_text = _humanize_time(forecast.full_at * SECOND, now) if forecast.full_at else ""
    title = (
        f"{name}: disk is projected to be full {time_text}" if time_text else f"{name}: disk is nearly full"
    )
    reason = f"the disk containing {path} is {percent} full"
    if time_text:
        reason += f", {_format_growth_rate(forecast.hourly_rate)}"
    yield Problem(
        type_key=f"{FORECAST_PREFIX}disk {path}",
        kind=Kind.NODE,
        ids=(node.id,),
        title=title,
        reason=reason,
        remediation=Remediation(
            code="free_disk_space",
            text="Check for reclaimable space",
            command=Suggestion("system df --all-nodes"),
            details={"node": name},
        ),
        expected_at=forecast.full_at * SECOND,
        expected_at_text=time_text,
        details={"node": name, "path": path},
    )


def _format_growth_rate(hourly_rate: float) -> str:
    """Format a growth rate as a percentage per hour, or per day if it is below 1% per hour."""
    if hourly_rate >= 0.01:
        return f"growing by {hourly_rate * 100:.0f}% per hour"
    return f"growing by {max(1.0, hourly_rate * 2400):.0f}% per day"


def _node_memory_problem(snapshot: Snapshot, node: Node, now: int, forecast: Forecast) -> Problem:
    name, time_text = node.called, _humanize_time(forecast.full_at * SECOND, now)
    reason = f"memory usage is {forecast.level:.0%}, {_format_growth_rate(forecast.hourly_rate)}"
    remediation = Remediation(
        code="list_node_tasks",
        text="List the tasks on the node",
        command=Suggestion("node ps", name),
        details={"node": name},
    )
    growing_service = snapshot.services.get(forecast.top_service_id)
    if growing_service is not None:
        reason += f", mostly due to {growing_service.spec.name}"
        remediation = _suggest_restart(growing_service.spec.name, growing_service.id)
    return Problem(
        type_key=f"{FORECAST_PREFIX}memory",
        kind=Kind.NODE,
        ids=(node.id,),
        title=f"{name}: memory is projected to run out {time_text}",
        reason=reason,
        remediation=remediation,
        expected_at=forecast.full_at * SECOND,
        expected_at_text=time_text,
        details={"node": name},
    )


def _task_memory_problem(snapshot: Snapshot, now: int, forecast: Forecast) -> Problem:
    service = snapshot.services[forecast.resource.id]
    name, time_text = service.spec.name, _humanize_time(forecast.full_at * SECOND, now)
    limit = memory_limit(service.spec.task_template)
    return Problem(
        type_key=f"{FORECAST_PREFIX}memory",
        kind=Kind.SERVICE,
        ids=(service.id,),
        title=f"{name}: memory usage is projected to reach the limit {time_text}",
        reason=(
            f"a task is using {_format_memory(forecast.level * limit)} of {_format_memory(limit)}, growing "
            f"by {_format_memory(forecast.hourly_rate * limit)} per hour"
        ),
        remediation=_suggest_restart(name, service.id),
        expected_at=forecast.full_at * SECOND,
        expected_at_text=time_text,
        details={"service": name, "limit_bytes": limit},
    )


def _suggest_restart(name: str, service_id: Id) -> Remediation:
    return Remediation(
        code="restart_service",
        text="Restart the service before memory runs out",
        command=Suggestion("service update --force", name),
        action=RemediationAction.RESTART,
        target=service_id,
        details={"service": name},
    )


def _format_memory(size: float) -> str:
    """Format a byte count as whole MiB, or as GiB with one decimal."""
    mebibytes = size / (1 << 20)
    if mebibytes < 1000:
        return f"{max(1.0, mebibytes):.0f} MiB"
    return f"{mebibytes / 1024:.1f} GiB".replace(".0 ", " ")


# -- certificates --------------------------------------------------------------------------------------------
def _check_failing_renewals(snapshot: Snapshot, now: int) -> Iterator[Problem]:
    """Yield forecasts for certificates whose renewal has been failing for a day but is not yet urgent.

    `certificates.check_certificates` reports the urgent ones.
    """
    settings, names = get_acme_settings(snapshot), find_managed_names(snapshot)
    if settings is None:
        return
    service_ids = {service.spec.name: service.id for service in snapshot.services.values()}
    for name in sorted(names):
        certificate = snapshot.certificates.get(name)
        attempt = None
        if certificate is not None:
            attempt = get_attempt(certificate, settings.server)
        if certificate is None or attempt is None or attempt.failure is None:
            continue
        failure, in_grace_period = attempt.failure, certificate.escalate_at > now
        if not certificate.pem or certificate.server != settings.server or not in_grace_period:
            continue
        if now - failure.since < RENEWAL_FAILURE_GRACE_PERIOD:
            continue
        time_text = _humanize_time(certificate.expires, now)
        yield Problem(
            type_key=f"{FORECAST_PREFIX}certificate {name}",
            kind=Kind.SERVICE,
            ids=tuple(dict.fromkeys(service_ids[service_name] for service_name in names[name])),
            title=f"{name}: certificate expires {time_text}, and renewal is failing",
            reason=failure.reason,
            context=f"retrying {format_retry_time(failure, now)}" if failure.retry_at else "",
            remediation=Remediation(
                code="fix_certificate_issuance",
                text=failure.remediation,
                command=load_command(failure.command),
                details={"obstacle": str(failure.kind)},
            )
            if failure.remediation
            else None,
            expected_at=certificate.expires,
            expected_at_text=time_text,
            details={"hostname": name, "renewal_failing": True},
        )


def _check_expiring_custom_certificates(snapshot: Snapshot, now: int) -> Iterator[Problem]:
    """Yield forecasts for expiring user-provided certificates, which are not renewed automatically."""
    for service in sorted(snapshot.services.values(), key=lambda service: service.spec.name):
        for certificate in iter_host_certificates(snapshot, service):
            expires_at = certificate.validity.not_after
            if (
                not certificate.secret
                or not EXPIRY_WARNING_PERIOD <= expires_at - now < CUSTOM_CERT_WARNING_PERIOD
            ):
                continue
            time_text = _humanize_time(expires_at, now)
            yield Problem(
                type_key=f"{FORECAST_PREFIX}certificate {certificate.host}",
                kind=Kind.SERVICE,
                ids=(service.id,),
                title=f"{certificate.host}: certificate expires {time_text}",
                reason=(
                    f"the certificate comes from secret {certificate.secret} and is not renewed automatically"
                ),
                remediation=Remediation(
                    code="update_secret",
                    text="Update the secret with a new certificate",
                    command=Suggestion("secret update", certificate.secret, "FILE"),
                    details={"secret": certificate.secret},
                ),
                expected_at=expires_at,
                expected_at_text=time_text,
                details={"hostname": certificate.host, "secret": certificate.secret},
            )


# -- backups -------------------------------------------------------------------------------------------------
def _check_aging_backups(snapshot: Snapshot, now: int) -> Iterator[Problem]:
    """Yield reminders for volumes whose last manual backup is old.

    `backups.check_backups` covers volumes with a backup schedule.
    """
    aging = [
        volume
        for volume in snapshot.volumes.values()
        if volume.backup is not None
        and now - volume.backup.at > MAX_MANUAL_BACKUP_AGE
        and volume.backup_run is None
    ]
    if not aging:
        return
    scheduled_volumes = find_scheduled_backups(snapshot)
    # An unused volume does not change, so its last backup is still current.
    in_use = {entry.name for entry in list_volumes(snapshot) if entry.tasks}
    for volume in sorted(aging, key=lambda volume: volume.id):
        if volume.backup is None or volume.id in scheduled_volumes or volume.id not in in_use:
            continue
        days = (now - volume.backup.at) // DAY
        yield Problem(
            type_key=f"{FORECAST_PREFIX}backup",
            kind=Kind.VOLUME,
            ids=(volume.id,),
            title=f"The last backup of {volume.id} is {days} days old",
            reason="no backup schedule is configured",
            remediation=Remediation(
                code="back_up_volume",
                text="Back up the volume now",
                command=Suggestion("volume backup", volume.id),
                details={"volume": volume.id},
            ),
            details={"age_days": days},
        )
