"""Prometheus collectors for this node's manager, evaluated at scrape time.

`metrics_endpoint` imports this module on the first scrape.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from manager.deployments.assessment import assess_replicas
from manager.diagnostics.codes import PROBLEM_CODES
from manager.queries.backups.copies import get_enabled_backups
from manager.queries.backups.damaged_backups import is_last_backup_damaged
from manager.raft.status import RaftStatus
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from manager.web.certificates.selection import iter_host_certificates
from node_agent.listeners.node_metrics import RoleCollector
from node_agent.listeners.replica_counters import ReplicaCounters
from shoal_common.api.objects import Volume
from shoal_common.api.services.schedules import RunState
from shoal_common.api.specs import SECOND
from shoal_common.api.states import NodeState, TaskState

_TERMINAL_RUN_STATES = (RunState.COMPLETE, RunState.FAILED, RunState.MISSED)


# -- cluster metrics -----------------------------------------------------------------------------------------
class SwarmCollector(Collector):
    """Store and Raft metrics, available only on managers."""

    def __init__(
        self,
        snapshot: Callable[[], Snapshot | None],
        raft: Callable[[], RaftStatus | None],
        snapshot_age: float | None = None,
        problem_counts: Mapping[str, int] | None = None,
    ) -> None:
        """`snapshot_age` is the seconds since the last automatic snapshot, or None if they are disabled."""
        self._snapshot = snapshot
        self._raft = raft
        self._problem_counts = problem_counts
        self._snapshot_age = snapshot_age

    def collect(self) -> Iterator[GaugeMetricFamily]:
        snapshot, raft = self._snapshot(), self._raft()
        yield from RoleCollector(is_manager=snapshot is not None).collect()
        if snapshot is not None:
            yield from _store_metrics(snapshot)
            yield from _cluster_backup_metrics(snapshot)
            yield from _replica_metrics(snapshot)
        if self._problem_counts is not None:
            problems = GaugeMetricFamily(
                "shoal_problems",
                "Number of current and predicted problems in `shoal status`, at this manager's last check.",
                labels=["code"],
            )
            for code in sorted({*PROBLEM_CODES.values(), *self._problem_counts}):
                problems.add_metric([code], self._problem_counts.get(code, 0))
            yield problems
        if self._snapshot_age is not None:
            yield GaugeMetricFamily(
                "shoal_snapshot_age_seconds",
                "Seconds since this manager's last automatic snapshot, or +Inf if there is none.",
                value=self._snapshot_age,
            )
        if raft is not None:
            yield GaugeMetricFamily(
                "shoal_raft_is_leader",
                "Whether this manager is the Raft leader.",
                value=raft.leader == raft.id,
            )
            yield GaugeMetricFamily("shoal_raft_term", "Current Raft term.", value=raft.term)
            yield GaugeMetricFamily(
                "shoal_raft_last_index",
                "Index of the last entry in this manager's Raft log.",
                value=raft.last_index,
            )
            yield GaugeMetricFamily(
                "shoal_raft_commit_index", "Index of the last committed Raft entry.", value=raft.commit
            )
            yield GaugeMetricFamily(
                "shoal_raft_applied_index", "Index of the last applied Raft entry.", value=raft.applied
            )
            yield GaugeMetricFamily(
                "shoal_raft_waiting_proposals",
                "Number of Raft proposals not yet applied.",
                value=raft.waiting,
            )
            has_storage_problem = raft.storage_problem is not None
            yield GaugeMetricFamily(
                "shoal_raft_storage_problem",
                "Whether the Raft log's disk is full or unresponsive.",
                value=has_storage_problem,
            )
            yield GaugeMetricFamily(
                "shoal_event_loop_stalls",
                "Number of event loop stalls longer than 100 ms.",
                value=raft.stalls,
            )


class SlotCollector(Collector):
    """The counters of each slot. They start at 0, because `increase` can't see a series' first value."""

    def __init__(self, snapshot: Snapshot, counters: ReplicaCounters) -> None:
        self._snapshot = snapshot
        self._restarts: Mapping[Slot, int] = dict(counters.restarts)
        self._oom_kills: Mapping[Slot, int] = dict(counters.oom_kills)

    async def render(self) -> bytes:
        """Render in a thread, because a large cluster's slots would stall the manager."""
        return await asyncio.to_thread(generate_latest, self)

    def collect(self) -> Iterator[CounterMetricFamily]:
        restarts = CounterMetricFamily(
            "shoal_replica_restarts_total",
            "Total restarts of the replica by its restart policy.",
            labels=["service", "slot"],
        )
        kills = CounterMetricFamily(
            "shoal_replica_oom_kills_total",
            "Total processes of the replica that were killed for lack of memory, including child processes.",
            labels=["service", "slot"],
        )
        for service in self._snapshot.services.values():
            tasks = self._snapshot.tasks_of(service.id).values() if service.job_status is None else ()
            for slot in sorted(set(map(slot_of, tasks))):
                labels = service.spec.name, str(slot[1] or slot[2])
                restarts.add_metric(labels, self._restarts.get(slot, 0))
                kills.add_metric(labels, self._oom_kills.get(slot, 0))
        yield from (restarts, kills)


def _replica_metrics(snapshot: Snapshot) -> Iterator[GaugeMetricFamily]:
    desired = GaugeMetricFamily(
        "shoal_service_desired_replicas", "Number of replicas that should be ready.", labels=["service"]
    )
    ready = GaugeMetricFamily(
        "shoal_service_ready_replicas", "Number of replicas that have a ready task.", labels=["service"]
    )
    for service in snapshot.services.values():
        if service.job_status is None:
            assessment = assess_replicas(snapshot, service)
            desired.add_metric([service.spec.name], assessment.expected)
            ready.add_metric([service.spec.name], assessment.ready)
    yield from (desired, ready)


def _cluster_backup_metrics(snapshot: Snapshot) -> Iterator[GaugeMetricFamily]:
    yield GaugeMetricFamily(
        "shoal_cluster_inactive",
        "Whether this restored cluster awaits its activation.",
        value=snapshot.is_inactive,
    )
    if (backups := get_enabled_backups(snapshot)) is None:
        return
    yield GaugeMetricFamily(
        "shoal_cluster_backup_timestamp_seconds",
        "Unix time of the last complete cluster backup, or 0.",
        value=backups.complete_as_of / SECOND,
    )
    yield GaugeMetricFamily(
        "shoal_cluster_backup_failed",
        "Whether the last cluster backup is incomplete.",
        value=bool(backups.result and backups.result.error),
    )
    yield GaugeMetricFamily(
        "shoal_backup_verification_timestamp_seconds",
        "Unix time of the last successful verification, or 0.",
        value=backups.verified_at / SECOND,
    )
    yield GaugeMetricFamily(
        "shoal_backup_verification_failed",
        "Whether the last verification failed.",
        value=bool(backups.verification_result and backups.verification_result.error),
    )


def _store_metrics(snapshot: Snapshot) -> Iterator[GaugeMetricFamily]:
    # Lifecycle hook jobs don't count as separate services.
    services = sum(service.hook_run is None for service in snapshot.services.values())
    yield GaugeMetricFamily("shoal_services", "Number of services.", value=services)
    yield GaugeMetricFamily("shoal_networks", "Number of swarm networks.", value=len(snapshot.networks))
    yield GaugeMetricFamily("shoal_secrets", "Number of secrets.", value=len(snapshot.secrets))
    yield GaugeMetricFamily("shoal_configs", "Number of configs.", value=len(snapshot.configs))
    if snapshot.cluster is not None:
        yield GaugeMetricFamily(
            "shoal_feature_level",
            "Feature level supported by all managers.",
            value=snapshot.cluster.feature_level,
        )
    nodes = GaugeMetricFamily("shoal_nodes", "Number of nodes by state.", labels=["state"])
    for node_state in NodeState:
        nodes.add_metric(
            [node_state.value], sum(node.status.state is node_state for node in snapshot.nodes.values())
        )
    yield nodes
    tasks = GaugeMetricFamily("shoal_tasks", "Number of tasks by observed state.", labels=["state"])
    # Report 0 for empty states so that their series have no gaps.
    counts = dict.fromkeys(TaskState, 0)
    for task in snapshot.tasks.values():
        counts[task.state] += 1
    for state, count in counts.items():
        tasks.add_metric([state.api_name], count)
    yield tasks
    yield from _run_metrics(snapshot)
    backup_time = GaugeMetricFamily(
        "shoal_volume_backup_timestamp_seconds",
        "Unix time of the volume's last successful backup.",
        labels=["volume"],
    )
    backup_failed = GaugeMetricFamily(
        "shoal_volume_backup_failed",
        "Whether the volume's last backup failed or is suspect.",
        labels=["volume"],
    )
    replica_time = GaugeMetricFamily(
        "shoal_volume_copy_timestamp_seconds",
        "Unix time of the data in the volume replica, or 0 before the first sync.",
        labels=["volume"],
    )
    for volume in (*snapshot.volumes.values(), *snapshot.copies.values()):
        if isinstance(volume, Volume) and volume.replica is not None:
            replica_time.add_metric([volume.id], volume.replica.at / SECOND)
        if volume.backup is not None:
            backup_time.add_metric([volume.id], volume.backup.at / SECOND)
        if volume.backup_result is not None:
            is_suspect = volume.backup is not None and bool(volume.backup.suspect_reason)
            backup_failed.add_metric(
                [volume.id], is_suspect or is_last_backup_damaged(volume) or bool(volume.backup_result.error)
            )
    yield backup_time
    yield backup_failed
    yield replica_time
    yield certificate_expiry_metric(snapshot)


def certificate_expiry_metric(snapshot: Snapshot) -> GaugeMetricFamily:
    """Return the expiry gauge for all certificates, including user-supplied ones."""
    gauge = GaugeMetricFamily(
        "shoal_certificate_expiry_timestamp_seconds",
        "Unix time at which the hostname's certificate expires.",
        labels=["host"],
    )
    expiry_times = {stored.id: stored.expires for stored in snapshot.certificates.values() if stored.pem}
    for service in snapshot.services.values():
        for certificate in iter_host_certificates(snapshot, service):
            expiry_times[certificate.host] = certificate.validity.not_after
    for host, time in expiry_times.items():
        gauge.add_metric([host], time / SECOND)
    return gauge


def _run_metrics(snapshot: Snapshot) -> Iterator[GaugeMetricFamily]:
    """Yield the metrics of scheduled and manually triggered jobs."""
    success_time = GaugeMetricFamily(
        "shoal_job_last_success_timestamp_seconds",
        "Unix time of the job's last successful run, or of its creation before the first run.",
        labels=["service"],
    )
    failed = GaugeMetricFamily(
        "shoal_job_last_run_failed", "Whether the job's last run failed or was missed.", labels=["service"]
    )
    for service in snapshot.services.values():
        if service.runs is None:
            continue
        finished = [run for run in service.runs.recent if run.state in _TERMINAL_RUN_STATES]
        completed = [run for run in finished if run.state is RunState.COMPLETE]
        last_success = service.created_at
        if completed:
            last_success = completed[0].ended
        elif finished:
            # No retained run succeeded, and older runs are unknown.
            last_success = 0
        success_time.add_metric([service.spec.name], last_success / SECOND)
        failed.add_metric([service.spec.name], bool(finished) and finished[0].state is not RunState.COMPLETE)
    yield from (success_time, failed)
