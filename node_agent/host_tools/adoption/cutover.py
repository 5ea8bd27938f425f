"""The `change-over` step: the host leaves the old swarm, and the new cluster adopts its containers.

The whole cutover runs in one process to minimize downtime: tasks are frozen and clients of published ports
are held from the time the engine leaves until the new networks work.
"""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec

from node_agent.config import Config
from node_agent.host_tools.adoption import daemon, traffic_hold
from node_agent.host_tools.adoption.engine_detach import engine_out
from node_agent.host_tools.adoption.old_overlays import remove_overlays
from node_agent.host_tools.adoption.secrets_host import resolve_engine_address
from node_agent.host_tools.engine_journal import EngineJournal, EngineJournalFile
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.values import Value
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.runtime_files import STATE_FILE, StateFile

MAX_HOLD_SECONDS = 60.0
"""Time after which tasks and clients are released, whatever the state of the cutover."""
PROGRESS_TIMEOUT = 5.0
"""Seconds without progress after which a wait is abandoned."""
_POLL_INTERVAL = 0.02


class CutoverRequest(Value, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Input of the `change-over` step."""

    cluster_id: str
    networks: Mapping[str, str] = {}
    """Maps each old overlay's name and ID to the engine network that replaces it."""
    ingress: str = ""
    """ID of the old swarm's ingress network."""
    ports: Sequence[int] = ()
    """Published ports that currently have a backend."""
    tasks: Sequence[str] = ()
    """IDs of the running tasks on all hosts."""
    drain: float = 0
    """Seconds allowed for open connections to drain."""
    ready: EngineJournal | None = None
    """Result of the `engine-ready` step on this host.

    Collected in advance, because a manager's engine is unresponsive for 20 s after other managers leave.
    """


class CutoverResult(Value, frozen=True, kw_only=True, omit_defaults=False):
    """Result of the `change-over` step."""

    containers: int
    """Number of containers that kept running."""
    freeze_duration: float = msgspec.field(default=0, name="StoodStill")
    """Seconds for which tasks were frozen."""
    hold_duration: float = msgspec.field(default=0, name="Held")
    """Seconds for which clients of published ports were held."""


def change_over(config: Config, payload: Mapping[str, Any]) -> CutoverResult:
    """Cut this host over to the new cluster. Can be rerun after an interruption."""
    try:
        request = msgspec.convert(payload, CutoverRequest)
    except msgspec.ValidationError as error:
        raise FailedPrecondition(f"invalid input for step change-over: {error}") from error
    engine = resolve_engine_address(config, {})
    started_at = time.monotonic()
    # Skip the hold when resuming: the engine may be frozen and unable to list its tasks.
    has_journal = EngineJournalFile(config).read() is not None
    if not has_journal:
        hold_request = {
            "Engine": engine,
            "Ports": request.ports,
            "Drain": request.drain,
            "Freeze": True,
            "Seconds": MAX_HOLD_SECONDS,
        }
        traffic_hold.hold(config, hold_request)
    frozen_at = time.monotonic()
    try:
        detach_request = {"Engine": engine, "ClusterID": request.cluster_id, "Networks": request.networks}
        detach_result = engine_out(config, detach_request, preflight_journal=request.ready)
        journal = EngineJournalFile(config).read()
        if journal is not None and request.ingress:
            # The new routing mesh reuses this network's VNI.
            remove_overlays(journal.dockerd, (request.ingress,))
        daemon.start(config, {})
        _wait_connected(config, request, deadline=started_at + MAX_HOLD_SECONDS)
        # Thaw the tasks first. Clients are held until their ports have a backend.
        traffic_hold.thaw_tasks(config)
        thawed_at = time.monotonic()
        saved_state = StateFile(config.runtime / "network" / STATE_FILE)
        _wait_for_zero(
            lambda: count_unserved_ports(saved_state.load(), request.ports),
            deadline=started_at + MAX_HOLD_SECONDS,
        )
    finally:
        # Always release, even on error: a partially migrated swarm is better than a frozen one.
        traffic_hold.release(config, {})
    return CutoverResult(
        containers=detach_result.containers,
        freeze_duration=round(thawed_at - frozen_at, 2),
        hold_duration=round(time.monotonic() - started_at, 2),
    )


# -- readiness -----------------------------------------------------------------------------------------------
def _wait_connected(config: Config, request: CutoverRequest, *, deadline: float) -> None:
    """Wait until the frozen tasks are attached to the new networks and can discover each other."""
    saved_state = StateFile(config.runtime / "network" / STATE_FILE)
    pids, tasks = traffic_hold.read_frozen_pids(config), frozenset(request.tasks)
    if pids:
        # The first manager may start later than this host, and service discovery depends on it.
        _wait_for_zero(
            lambda: not saved_state.load().view.version, deadline=deadline, progress_timeout=MAX_HOLD_SECONDS
        )
    _wait_for_zero(lambda: count_unattached(saved_state.load(), pids), deadline=deadline)
    # A task thawed before this point would fail to resolve its peers.
    _wait_for_zero(lambda: count_unready_tasks(saved_state.load(), tasks), deadline=deadline)


def _wait_for_zero(
    count_remaining: Callable[[], int], *, deadline: float, progress_timeout: float = PROGRESS_TIMEOUT
) -> None:
    """Wait until the count reaches zero, stops decreasing for `progress_timeout`, or the deadline passes."""
    lowest, last_progress_at = count_remaining(), time.monotonic()
    while lowest and time.monotonic() < min(deadline, last_progress_at + progress_timeout):
        time.sleep(_POLL_INTERVAL)
        remaining = count_remaining()
        if remaining < lowest:
            lowest, last_progress_at = remaining, time.monotonic()


def count_unattached(state: NodeNetworkState, pids: Collection[int]) -> int:
    """Return the number of processes in `pids` that are not yet attached to the new networks."""
    return len(set(pids) - {task.pid for task in state.tasks.values()})


def count_unready_tasks(state: NodeNetworkState, tasks: Collection[str]) -> int:
    """Return the number of tasks whose backends are not yet ready. Tasks that have exited are not counted."""
    count = 0
    for service in state.view.services.values():
        count += sum(not backend.ready and backend.task_id in tasks for backend in service.backends)
    return count


def count_unserved_ports(state: NodeNetworkState, ports: Collection[int]) -> int:
    """Return the number of published ports that have no ready backend yet."""
    remaining = set(ports)
    for service in state.view.services.values():
        if any(backend.ready for backend in service.backends):
            remaining -= {port.published_port for port in service.ports}
    return len(remaining)


def leave_overlays(config: Config, payload: Mapping[str, Any]) -> None:
    """Step `old-overlays`: remove the overlays whose IDs are in `Networks`, once all tasks have left them."""
    journal = EngineJournalFile(config).read()
    if journal is not None:
        remove_overlays(journal.dockerd, payload["Networks"])
