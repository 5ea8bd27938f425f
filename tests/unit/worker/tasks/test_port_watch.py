"""A task is ready only while it listens on the ports that get its traffic."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.api.assignment import AssignedTask
from shoal_common.api.network.port_mismatch import FIRST_PORT_TIMEOUT
from shoal_common.api.reports import Standby
from shoal_common.api.services.extensions import Readiness
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import SECOND, Limits, PortConfig, Resources
from shoal_common.api.states import TaskState
from testkit.assertions import mentions
from testkit.fakes.memory_engine import ContainerBehavior
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Daemon, Stage
from worker.engines.docker.states import parse_container_inspect
from worker.tasks.port_watch import LISTEN_TIMEOUT

PUBLISHED = assigned(connected=True, listens=(80, 443))
ROUTED = replace(PUBLISHED, required_ports=(80,))
WATCHED = replace(PUBLISHED, watched_ports=(80, 443))
SITE = replace(WATCHED, required_ports=(80,), route_ports=(80,))
PROBE = Readiness(test=("CMD", "true"))
SERVERS = {
    "route": SITE,
    "published": WATCHED,
    "host_mode": replace(assigned(), host_ports=(PortConfig(target_port=80),), watched_ports=(80,)),
    "probe": replace(SITE, readiness=PROBE),
    "project": replace(SITE, in_project=True),
}


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage(tmp_path)


@pytest.mark.parametrize("health", ["", "healthy"])
async def test_required_port_is_awaited_without_timeout(stage: Stage, health: str) -> None:
    stage.engine.behave = lambda _: ContainerBehavior(has_health=bool(health))
    async with stage.daemon() as daemon:
        daemon.sandbox.ports["t1"] = frozenset({443})
        await daemon.complete(ROUTED)
        stage.engine.health(stage.engine.container_of("t1").id, health)
        await stage.clock.advance(4 * LISTEN_TIMEOUT)
        status = stage.last("t1")
        assert (status.state, status.ready, status.open_ports) == (TaskState.RUNNING, False, ())
        assert mentions(status.err, 80, "refused")

        daemon.sandbox.ports["t1"] = frozenset({80})
        await stage.clock.advance(1.1)
        status = stage.last("t1")
        assert (status.ready, status.err, status.open_ports) == (True, "", (80,))


@pytest.mark.parametrize("readiness", [None, Readiness(test=("TCP", "80"))])
@pytest.mark.parametrize("is_accepted", [True, False])
async def test_routed_task_is_ready_only_if_it_accepts_connections(
    stage: Stage, readiness: Readiness | None, is_accepted: bool
) -> None:
    async with stage.daemon() as daemon:
        daemon.sandbox.ports["t1"] = frozenset({80})
        daemon.sandbox.answers[80] = b""
        daemon.sandbox.unaccepted_ports = set() if is_accepted else {80}
        await daemon.complete(replace(ROUTED, route_ports=(80,), readiness=readiness))
        await stage.clock.advance(2 * LISTEN_TIMEOUT)
        assert (stage.last("t1").ready, not stage.last("t1").err) == (is_accepted, is_accepted)


async def test_task_with_only_unused_ports_becomes_ready_and_is_reported(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        daemon.sandbox.ports["t1"] = frozenset()
        await daemon.complete(PUBLISHED)
        await stage.clock.advance(LISTEN_TIMEOUT + 1)
        assert stage.last("t1").ready
        assert stage.last("t1").port_mismatch.all_closed


async def test_host_port_is_recorded_once_it_opens(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        daemon.sandbox.ports["t1"] = frozenset()
        await daemon.complete(replace(assigned(), host_ports=(PortConfig(target_port=80),)))
        assert stage.last("t1").ready
        daemon.sandbox.ports["t1"] = frozenset({80, 9000})
        await stage.clock.advance(5)
        assert stage.last("t1").open_ports == (80,)


@pytest.mark.parametrize("was_ready", [True, False])
async def test_daemon_restart_preserves_readiness(stage: Stage, was_ready: bool) -> None:
    for task in (PUBLISHED if was_ready else ROUTED, ROUTED):
        async with stage.daemon() as daemon:
            daemon.sandbox.ports["t1"] = frozenset()
            await daemon.complete(task)
            await stage.clock.advance(2 * LISTEN_TIMEOUT)
            assert stage.last("t1").ready is was_ready


async def serve(stage: Stage, daemon: Daemon, task: AssignedTask, ports: set[int] | None = None) -> None:
    """Start the task with its ports open, and forget what it has reported so far."""
    stage.ports["t1"] = frozenset(ports or {80})
    daemon.sandbox.answers[80] = b""
    await daemon.complete(task, settle=2 * LISTEN_TIMEOUT)
    assert stage.last("t1").ready
    del stage.told[:-1]


async def listen(stage: Stage, ports: set[int], seconds: float) -> None:
    stage.ports["t1"] = frozenset(ports)
    await stage.clock.advance(seconds)


def was_always_ready(stage: Stage) -> bool:
    return all(status.ready for _, status in stage.told)


@pytest.mark.parametrize("phase", [0, 1.1, 2.2])
@pytest.mark.parametrize("kind", SERVERS)
async def test_task_is_unready_while_its_port_is_closed(stage: Stage, kind: str, phase: float) -> None:
    async with stage.daemon() as daemon:
        await serve(stage, daemon, SERVERS[kind])
        await stage.clock.advance(phase)
        await listen(stage, set(), 8.9)
        assert was_always_ready(stage)
        await stage.clock.advance(3.2)
        assert not stage.last("t1").ready
        await stage.clock.advance(100)
        status = stage.last("t1")
        assert (status.state, status.ready, status.open_ports) == (TaskState.RUNNING, False, (80,))
        assert 80 in status.port_mismatch.closed
        assert mentions(status.err, 80, "refused")

        await listen(stage, {80}, 1.1)
        assert (stage.last("t1").ready, stage.last("t1").err) == (True, "")
        assert (status.standby, stage.last("t1").standby) == (Standby(), None)
        assert "withdraw t1" not in daemon.sandbox.calls


@pytest.mark.parametrize("kind", ["route", "published", "probe"])
async def test_closed_port_is_named_also_after_a_daemon_restart(stage: Stage, kind: str) -> None:
    async with stage.daemon() as daemon:
        await serve(stage, daemon, SERVERS[kind], {80, 443})
        await listen(stage, {80}, 13)
        del stage.told[:-1]
    async with stage.daemon() as daemon:
        await daemon.complete(SERVERS[kind], settle=10)
        assert {status.standby for _, status in stage.told} == {Standby(closed_ports=(443,))}
        assert "withdraw t1" not in daemon.sandbox.calls


async def test_sockets_of_an_adopted_task_are_listed_only_after_the_timeout(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await serve(stage, daemon, SITE, {80, 443})
    async with stage.daemon() as daemon:
        await daemon.complete(SITE, settle=LISTEN_TIMEOUT - 2)
        assert daemon.sandbox.listings == 0
        await stage.clock.advance(60)
        assert daemon.sandbox.listings == 1


async def test_failing_readiness_check_ends_the_standby(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await serve(stage, daemon, replace(SITE, readiness=Readiness(test=("TCP", "80"))), {80, 443})
        await listen(stage, {80}, 13)
        del daemon.sandbox.answers[80]
        await stage.clock.advance(1.1)
        assert stage.last("t1").may_get_traffic
        await stage.clock.advance(3)
        assert not stage.last("t1").may_get_traffic
        assert "withdraw t1" in daemon.sandbox.calls


async def test_port_that_reopens_in_time_changes_nothing(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await serve(stage, daemon, SITE)
        connections = len(daemon.sandbox.asked)
        for _ in range(5):
            await listen(stage, set(), 8)
            await listen(stage, {80}, 1.1)
        assert (len(stage.told), len(daemon.sandbox.asked)) == (1, connections)


async def test_busy_server_stays_ready(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await serve(stage, daemon, SITE)
        daemon.sandbox.unaccepted_ports = {80}
        await stage.clock.advance(100)
        assert was_always_ready(stage)


@pytest.mark.parametrize(
    "task",
    [
        PUBLISHED,
        replace(WATCHED, run=RunOptions(runtime="runsc")),
    ],
    ids=["unwatched", "gvisor"],
)
async def test_closed_port_is_ignored_if_unwatched_or_hidden_by_gvisor(
    stage: Stage, task: AssignedTask
) -> None:
    async with stage.daemon() as daemon:
        await serve(stage, daemon, task)
        await listen(stage, set(), 30)
        assert was_always_ready(stage)


async def test_stopping_task_may_close_its_port(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await serve(stage, daemon, SITE)
        daemon.sandbox.connections["t1"] = 1
        await daemon.step(replace(SITE, desired_state=TaskState.SHUTDOWN, drain_timeout=60 * 10**9))
        await listen(stage, set(), 30)
        assert (stage.last("t1").state, stage.last("t1").err) == (TaskState.RUNNING, "")


@pytest.mark.parametrize(
    ("steps", "is_ready"),
    [
        ([({80, 443}, 10), ({443}, 13)], False),
        ([({80, 443}, 10), ({80}, 13)], False),
        ([({80, 443}, 2), ({80}, 30)], True),
        ([({443}, 30)], True),
    ],
    ids=["first_closes", "second_closes", "second_was_brief", "moves"],
)
async def test_every_served_port_must_stay_open(
    stage: Stage, steps: list[tuple[set[int], float]], is_ready: bool
) -> None:
    async with stage.daemon() as daemon:
        await serve(stage, daemon, WATCHED)
        for ports, seconds in steps:
            await listen(stage, ports, seconds)
        assert was_always_ready(stage) is is_ready


async def test_new_route_to_a_closed_port_takes_no_traffic_away(stage: Stage) -> None:
    ports = (80, 3000)
    async with stage.daemon() as daemon:
        await serve(stage, daemon, SITE)
        task = replace(SITE, listen_ports=ports, required_ports=ports, route_ports=ports, watched_ports=ports)
        await daemon.step(task, settle=30)
        assert was_always_ready(stage)
        assert stage.last("t1").port_mismatch.closed == (3000,)


async def test_unpublishing_a_closed_port_makes_the_task_ready(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await serve(stage, daemon, WATCHED, {80, 443})
        await listen(stage, {80}, 13)
        assert not stage.last("t1").ready
        await daemon.step(replace(WATCHED, listen_ports=(80,), watched_ports=(80,)))
        assert (stage.last("t1").ready, stage.last("t1").port_mismatch) == (True, None)


@pytest.mark.parametrize("kind", SERVERS)
async def test_restarted_daemon_continues_the_watch(stage: Stage, kind: str) -> None:
    async with stage.daemon() as daemon:
        await serve(stage, daemon, SERVERS[kind])
    async with stage.daemon() as daemon:
        await daemon.complete(SERVERS[kind], settle=30)
        assert was_always_ready(stage)
    stage.ports["t1"] = frozenset()
    async with stage.daemon() as daemon:
        await daemon.complete(SERVERS[kind], settle=13)
        assert 80 in stage.last("t1").port_mismatch.closed
    del stage.told[:-1]
    async with stage.daemon() as daemon:
        await daemon.complete(SERVERS[kind], settle=30)
        assert not any(status.ready for _, status in stage.told)


async def test_passing_probe_does_not_replace_the_port_of_a_route(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        stage.ports["t1"] = frozenset()
        await daemon.complete(SERVERS["probe"], settle=30)
        assert (stage.last("t1").ready, mentions(stage.last("t1").err, 80, "refused")) == (False, True)
        await listen(stage, {80}, 1.1)
        assert stage.last("t1").ready


async def test_health_check_still_replaces_a_project_task_that_closed_its_port(stage: Stage) -> None:
    stage.engine.behave = lambda _: ContainerBehavior(has_health=True)
    async with stage.daemon() as daemon:
        stage.ports["t1"] = frozenset({80})
        await daemon.complete(replace(WATCHED, in_project=True))
        container_id = stage.engine.container_of("t1").id
        stage.engine.health(container_id, "healthy")
        await stage.clock.advance(1)
        await listen(stage, set(), 13)
        assert (stage.last("t1").state, stage.last("t1").ready) == (TaskState.RUNNING, False)
        stage.engine.health(container_id, "unhealthy")
        await stage.clock.advance(10)
        assert stage.last("t1").state is TaskState.FAILED


@pytest.mark.parametrize(
    ("error", "is_ready"), [(ConnectionRefusedError(), False), (ConnectionResetError(), True)]
)
async def test_refused_connection_keeps_the_task_unready_but_a_reset_does_not(
    stage: Stage, error: OSError, is_ready: bool
) -> None:
    async with stage.daemon() as daemon:
        stage.ports["t1"] = frozenset({80})
        daemon.sandbox.answers[80] = error
        await daemon.complete(SITE, settle=30)
        assert (stage.last("t1").ready, not stage.last("t1").err) == (is_ready, is_ready)


@pytest.mark.parametrize(
    ("readiness", "ports", "never_opened"),
    [(None, set(), True), (None, {80}, False), (PROBE, set(), False), (PROBE, {3000}, True)],
    ids=["silent", "one_unused", "checked_worker", "checked_on_wrong_port"],
)
async def test_task_that_opens_no_published_port_becomes_overdue(
    stage: Stage, readiness: Readiness | None, ports: set[int], never_opened: bool
) -> None:
    stage.ports["t1"] = frozenset(ports)
    task = replace(WATCHED, readiness=readiness)
    async with stage.daemon() as daemon:
        await daemon.complete(task, settle=FIRST_PORT_TIMEOUT - 5)
        mismatch = stage.last("t1").port_mismatch
        assert (mismatch.never_opened, mismatch.is_overdue) == (never_opened, False)
        await stage.clock.advance(10)
        assert (stage.last("t1").ready, stage.last("t1").port_mismatch.is_overdue) == (True, never_opened)
    async with stage.daemon() as daemon:
        await daemon.complete(task, settle=5)
        assert stage.last("t1").port_mismatch.is_overdue is never_opened
        await listen(stage, {80, 443}, 3.1)
        assert stage.last("t1").port_mismatch is None


@pytest.mark.parametrize("waits_for", ["port", "accept", "probe", "health"])
@pytest.mark.parametrize(("in_project", "option"), [(True, "mem_limit"), (False, "--limit-memory")])
async def test_error_of_unready_task_names_memory_kills(
    stage: Stage, waits_for: str, in_project: bool, option: str
) -> None:
    stage.engine.behave = lambda _: ContainerBehavior(has_health=waits_for == "health", answers=1)
    spec = replace(SITE.spec, resources=Resources(limits=Limits(memory_bytes=100 << 20)))
    task = replace(SITE, spec=spec, in_project=in_project, readiness=PROBE if waits_for == "probe" else None)
    async with stage.daemon() as daemon:
        stage.ports["t1"] = frozenset({80} if waits_for == "accept" else ())
        daemon.sandbox.unaccepted_ports = {80}
        await daemon.complete(task, settle=15)
        assert option not in stage.last("t1").err
        stage.has_oom_kills = True
        await stage.clock.advance(3.5)
        assert mentions(stage.last("t1").err, "100MiB", option)
        reports = len(stage.told)
        await stage.clock.advance(30)
        assert len(stage.told) == reports


async def test_memory_kills_are_reported_at_most_once_a_minute(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(SITE, settle=3)
        reported = []
        for count in (1, 2, 2):
            daemon.worker.report_oom_kills("t1", count)
            await stage.clock.advance(31)
            reported.append(stage.last("t1").oom_kills)
        assert reported == [1, 1, 2]


@pytest.mark.parametrize("has_exited", [True, False])
async def test_task_without_a_visible_process_waits_for_the_engine(stage: Stage, has_exited: bool) -> None:
    """A busy engine reports an exit late. A process in another PID namespace only seems to be gone."""
    stage.is_process_gone, stage.engine.find_process = True, lambda _: None
    async with stage.daemon() as daemon:
        await daemon.complete(SITE, settle=3)
        if has_exited:
            stage.engine.exit(stage.engine.container_of("t1").id, 1)
        await stage.clock.advance(3)
    assert stage.states("t1")[-1] == ("failed" if has_exited else "running")
    assert ("running" in stage.states("t1")) != has_exited


# -- internal ports ------------------------------------------------------------------------------------------
BACKEND = replace(assigned(connected=True), declared_ports=(3000, 9229))
SUCCESSOR = replace(BACKEND, inherited_ports=(3000,))


async def test_exposed_port_is_not_awaited_but_is_reported_while_open(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        stage.ports["t1"] = frozenset()
        await daemon.complete(BACKEND)
        assert stage.last("t1").state is TaskState.RUNNING
        await listen(stage, {3000, 41234}, 0.3)
        assert stage.last("t1").internal_ports == (3000,)
        await listen(stage, set(), 15)
        assert (stage.last("t1").internal_ports, stage.last("t1").port_mismatch) == ((), None)
        assert was_always_ready(stage)


async def test_image_ports_are_internal_unless_published(stage: Stage) -> None:
    details = {"Id": "c", "Config": {"ExposedPorts": {"80/tcp": {}, "3000/tcp": {}, "53/udp": {}}}}
    stage.engine.behave = lambda _: ContainerBehavior(
        exposed_ports=parse_container_inspect(details).exposed_ports
    )
    async with stage.daemon() as daemon:
        await serve(stage, daemon, PUBLISHED, {53, 80, 3000})
        assert (stage.last("t1").open_ports, stage.last("t1").internal_ports) == ((80,), (3000,))


async def test_successor_is_on_standby_until_it_opens_the_inherited_port(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        stage.ports["t1"] = frozenset({9229})
        daemon.sandbox.answers[3000] = b""
        await daemon.complete(SUCCESSOR, settle=15)
        status = stage.last("t1")
        assert (status.ready, status.err, status.standby) == (False, "", Standby(awaited_ports=(3000,)))
        del stage.told[:]
        await listen(stage, {3000}, 1.1)
        assert {status.internal_ports for _, status in stage.told if status.ready} == {(3000,)}


async def test_successor_waits_a_bounded_time_for_its_process_to_accept(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        stage.ports["t1"], daemon.sandbox.unaccepted_ports = frozenset({3000}), {3000}
        await daemon.complete(SUCCESSOR, settle=FIRST_PORT_TIMEOUT - 2)
        status = stage.last("t1")
        assert (status.ready, status.err, status.standby) == (False, "", Standby(awaited_ports=(3000,)))
        await stage.clock.advance(4)
        assert (stage.last("t1").ready, stage.last("t1").internal_ports) == (True, (3000,))


@pytest.mark.parametrize("stays_open", [True, False])
async def test_successor_that_resets_the_connection_must_still_listen(stage: Stage, stays_open: bool) -> None:
    async def reset(*_: object) -> bytes:
        stage.ports["t1"] = frozenset({3000} if stays_open else ())
        raise ConnectionResetError

    async with stage.daemon() as daemon:
        stage.ports["t1"], daemon.sandbox.fetch_response = frozenset({3000}), reset
        await daemon.complete(SUCCESSOR, settle=1)
        assert stage.last("t1").ready is stays_open


async def test_wait_for_a_dropped_port_is_bounded_across_daemon_restarts(stage: Stage) -> None:
    stage.ports["t1"] = frozenset()
    for is_ready in (False, True):
        async with stage.daemon() as daemon:
            await daemon.complete(SUCCESSOR, settle=FIRST_PORT_TIMEOUT / 2 + 2)
            assert (stage.last("t1").ready, stage.last("t1").err) == (is_ready, "")
    assert stage.last("t1").internal_ports == ()


@pytest.mark.parametrize(
    "fields", [{}, {"required_ports": (80,)}, {"readiness": PROBE}, {"run": RunOptions(runtime="runsc")}]
)
async def test_inherited_port_is_not_awaited_with_a_check_or_hidden_sockets(stage: Stage, fields) -> None:
    has_health = fields.keys() <= {"required_ports"}
    stage.engine.behave = lambda _: ContainerBehavior(has_health=has_health)
    async with stage.daemon() as daemon:
        stage.ports["t1"] = frozenset({80})
        await daemon.complete(replace(SUCCESSOR, **fields))
        stage.engine.health(stage.engine.container_of("t1").id, "healthy" if has_health else "")
        await stage.clock.advance(1)
        assert (stage.last("t1").state, stage.last("t1").ready) == (TaskState.RUNNING, True)


@pytest.mark.parametrize("has_fallback", [True, False])
async def test_closed_port_counts_at_once_only_with_a_fallback(stage: Stage, has_fallback: bool) -> None:
    async with stage.daemon() as daemon:
        daemon.sandbox.ports["t1"] = frozenset({80, 443})
        await daemon.complete(replace(WATCHED, has_fallback=has_fallback))
        await stage.clock.advance(1)
        daemon.sandbox.ports["t1"] = frozenset()
        await stage.clock.advance(0.2)
        assert stage.last("t1").ready is not has_fallback


async def test_reserve_keeps_running_and_closes_idle_connections_after_its_grace_period(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        daemon.sandbox.ports["t1"], daemon.sandbox.connections["t1"] = frozenset({80, 443}), 1
        await daemon.complete(replace(WATCHED, is_reserve=True, drain_timeout=2 * SECOND))
        await stage.clock.advance(1.5 + WATCHED.spec.container.grace / SECOND)
        assert daemon.sandbox.connections
        await stage.clock.advance(2)
        assert (daemon.sandbox.connections, stage.last("t1").ready) == ({}, True)
