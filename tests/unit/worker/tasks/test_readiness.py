"""Readiness checks, the on-disconnect policy, and device requests of tasks."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.api.assignment import AssignedTask
from shoal_common.api.reports import TrialResult
from shoal_common.api.services.extensions import Device, DeviceRequest, Readiness
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    DiscreteResource,
    GenericResource,
    NamedResource,
    Reservations,
    Resources,
    TaskSpec,
)
from shoal_common.api.states import TaskState
from testkit.assertions import GoldenTable
from testkit.fakes.memory_engine import ContainerBehavior
from tests.unit.worker.worker_fixtures import HOST, assigned
from tests.unit.worker.worker_harness import Stage
from worker.engines.docker.create import build_create_body
from worker.engines.docker.versions import MIN_API_VERSION, ApiVersion, EngineVersions, Unsupported
from worker.interfaces import ExecResult, SandboxPlan
from worker.tasks.check_trial import TRIAL_PERIOD
from worker.tasks.container_plan import build_container_plan
from worker.tasks.port_watch import LISTEN_TIMEOUT, next_port_poll_delay
from worker.tasks.readiness import (
    ReadinessState,
    apply_probe_result,
    build_probe_request,
    check_exec_result,
    next_probe_delay,
    parse_port_probe,
    probe_command,
)

GOLDEN = GoldenTable("task_failures")

READINESS = Readiness(test=("CMD", "check", "me"), interval=4 * SECOND, timeout=2 * SECOND, retries=2)


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage(tmp_path)


def answer(stage: Stage, code: int = 0, *, silent: bool = False) -> None:
    stage.engine.behave = lambda _: ContainerBehavior(answers=code, silent=silent)


def watched(**fields: object) -> AssignedTask:
    return replace(assigned(connected=True), **{"readiness": READINESS, **fields})


@pytest.mark.parametrize(("host", "sent"), [("", b"localhost:8080"), ("shop.example", b"shop.example")])
def test_http_probe_sends_the_configured_host_header(host: str, sent: bytes) -> None:
    asked = parse_port_probe(Readiness(test=("HTTP", "8080/up"), host=host))
    assert asked is not None
    assert b"\r\nHost: " + sent + b"\r\n" in build_probe_request(asked)


# -- readiness -----------------------------------------------------------------------------------------------
async def test_unready_task_reports_the_probe_error_until_the_probe_passes(stage: Stage) -> None:
    answer(stage, 1)
    async with stage.daemon() as daemon:
        await daemon.complete(watched(), settle=3)
        status = stage.last("t1")
        assert (status.state, status.ready, status.err) == (
            TaskState.RUNNING,
            False,
            "readiness: exit code 1: not yet",
        )
        assert stage.engine.execs[0] == ("web.1.t1", ("check", "me"))
        answer(stage)
        await stage.clock.advance(1.5)
        assert (stage.last("t1").ready, stage.last("t1").err) == (True, "")
    assert stage.states("t1")[-1] == "running"


async def test_a_ready_task_loses_traffic_after_several_failures_and_gets_it_back_after_one_success(
    stage: Stage,
) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(watched(), settle=2)
        assert stage.last("t1").ready
        answer(stage, 1)
        await stage.clock.advance(4.5)
        assert stage.last("t1").ready
        await stage.clock.advance(4.5)
        assert not stage.last("t1").ready
        answer(stage)
        await stage.clock.advance(1.5)
        assert stage.last("t1").ready
        assert stage.engine.calls == ["create web.1.t1", "start web.1.t1"]


async def test_failures_while_a_volume_is_copied_do_not_count(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(watched(), settle=2)
        found = stage.engine.container_of("t1")
        assert found is not None
        answer(stage, 1)
        with stage.standstills.track({found.id: "/none"}):
            await stage.clock.advance(30)
        assert stage.last("t1").ready
        await stage.clock.advance(9)
        assert not stage.last("t1").ready


@pytest.mark.parametrize(
    ("test", "first", "problem", "then"),
    [
        (
            ("HTTP", "8080/ok"),
            b"HTTP/1.1 503 Service Unavailable\r",
            "GET /ok on port 8080: 503 Service Unavailable",
            b"HTTP/1.0 204\r",
        ),
        (("HTTP", ":8080"), b"SSH-2.0-x", "invalid HTTP response from port 8080", b"HTTP/1.1 302 Found"),
        (
            ("TCP", "8080"),
            ConnectionRefusedError(111, "Connection refused"),
            "port 8080: connection refused",
            b"",
        ),
        (("TCP", "8080"), None, "probe timed out after 2 s", b""),
    ],
)
async def test_http_and_tcp_probes_decide_readiness(
    stage: Stage, test: tuple[str, ...], first: bytes | OSError | None, problem: str, then: bytes
) -> None:
    async with stage.daemon() as daemon:
        daemon.sandbox.answers[8080] = first
        await daemon.complete(watched(readiness=replace(READINESS, test=test)), settle=2.5)
        assert (stage.last("t1").ready, stage.last("t1").err) == (False, f"readiness: {problem}")
        daemon.sandbox.answers[8080] = then
        await stage.clock.advance(3.5)
        assert stage.last("t1").ready
        path = {":8080": b"GET / ", "8080/ok": b"GET /ok "}.get(test[1], b"")
        assert daemon.sandbox.asked[-1][2].startswith(path)
    assert stage.engine.execs == []


async def test_node_deregisters_an_unready_task_and_registers_it_on_recovery(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(watched(), settle=2)
        daemon.sandbox.calls.clear()
        answer(stage, 1)
        await stage.clock.advance(9)
        assert daemon.sandbox.calls == ["withdraw t1"]
        answer(stage)
        await stage.clock.advance(1.5)
        assert daemon.sandbox.calls == ["withdraw t1", "return t1"]


async def test_restarted_daemon_keeps_an_unready_task_deregistered(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(watched(), settle=2)
        answer(stage, 1)
        await stage.clock.advance(9)
    async with stage.daemon() as daemon:
        await daemon.complete(watched(), settle=2)
        assert daemon.sandbox.calls[-1] == "withdraw t1"
        answer(stage)
        await stage.clock.advance(1.5)
        assert daemon.sandbox.calls[-1] == "return t1"


async def test_probe_timeout_counts_as_a_failure(stage: Stage) -> None:
    answer(stage, silent=True)
    async with stage.daemon() as daemon:
        await daemon.complete(watched(), settle=2.5)
        GOLDEN.check("readiness timeout", stage.last("t1").err)
        await daemon.step(replace(watched(), desired_state=TaskState.SHUTDOWN))
        assert stage.states("t1")[-1] == "shutdown"


async def test_restarted_daemon_resumes_probing_and_keeps_the_task_ready(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(watched(), settle=2)
    told = len(stage.told)
    async with stage.daemon() as daemon:
        await daemon.complete(watched(), settle=10)
    assert all(status.ready for _, status in stage.told[told:])
    assert len(stage.engine.execs) > 2


async def test_exit_is_detected_between_probes(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(watched(), settle=2)
        found = stage.engine.container_of("t1")
        assert found is not None
        stage.engine.exit(found.id, 3)
        await stage.clock.advance(0.1)
        assert stage.last("t1").state is TaskState.FAILED


def test_probe_results_determine_readiness_and_the_next_delay() -> None:
    pulse = apply_probe_result(ReadinessState(), READINESS, "readiness: exit code 1")
    assert pulse == ReadinessState(failures=1, err="readiness: exit code 1")
    assert apply_probe_result(pulse, READINESS, "") == ReadinessState(ready=True)
    assert apply_probe_result(ReadinessState(ready=True), READINESS, "no") == ReadinessState(
        ready=True, failures=1
    )
    assert apply_probe_result(ReadinessState(ready=True, failures=1), READINESS, "no") == ReadinessState(
        failures=2, err="no"
    )
    assert (
        next_probe_delay(READINESS, ReadinessState()),
        next_probe_delay(READINESS, ReadinessState(ready=True)),
    ) == (1, 4)
    assert probe_command(Readiness(test=("CMD-SHELL", "a | b"))) == ("/bin/sh", "-c", "a | b")
    assert check_exec_result(ExecResult(exit_code=0, output="fine")) == ""


def test_polling_of_a_closed_port_backs_off() -> None:
    waited, looks = 0.0, 0
    while waited < LISTEN_TIMEOUT:
        waited, looks = waited + next_port_poll_delay(waited), looks + 1
    assert looks < 50
    assert next_port_poll_delay(0.4) == 0.05


# -- changed checks ------------------------------------------------------------------------------------------
NEW_CHECK = Readiness(test=("HTTP", "8080/new"))


@pytest.mark.parametrize("previous", [None, READINESS])
@pytest.mark.parametrize("response", [b"HTTP/1.1 404 Not Found", None])
async def test_failing_trial_is_reported_and_leaves_the_traffic_alone(stage, previous, response):
    for _ in range(2):
        async with stage.daemon() as daemon:
            daemon.sandbox.answers[8080] = response
            await daemon.complete(watched(readiness=previous, trial_check=NEW_CHECK), settle=2 * TRIAL_PERIOD)
            assert stage.last("t1").ready
            assert stage.last("t1").trial.error
            assert "withdraw t1" not in daemon.sandbox.calls


async def test_trial_tolerates_early_failures_and_can_pass_late(stage):
    async with stage.daemon() as daemon:
        daemon.sandbox.answers[8080] = b"HTTP/1.1 400 Bad Request"
        await daemon.complete(watched(trial_check=NEW_CHECK), settle=TRIAL_PERIOD / 2)
        assert stage.last("t1").trial is None
        await stage.clock.advance(TRIAL_PERIOD)
        assert "readiness.host" in stage.last("t1").trial.error
        daemon.sandbox.answers[8080] = b"HTTP/1.1 200 OK"
        await stage.clock.advance(6)
        assert stage.last("t1").trial == TrialResult(check=NEW_CHECK)
        await daemon.step(watched(readiness=NEW_CHECK))
        assert (stage.last("t1").ready, stage.last("t1").trial) == (True, None)


async def test_task_that_failed_its_trial_is_unready_once_the_check_takes_effect(stage):
    async with stage.daemon() as daemon:
        daemon.sandbox.answers[8080] = b"HTTP/1.1 503 Standby"
        await daemon.complete(watched(trial_check=NEW_CHECK), settle=2 * TRIAL_PERIOD)
        await daemon.step(watched(readiness=NEW_CHECK))
        assert not stage.last("t1").ready


async def test_added_check_gets_its_retries_and_its_removal_restores_the_traffic(stage):
    answer(stage, 1)
    async with stage.daemon() as daemon:
        await daemon.complete(watched(readiness=None), settle=2)
        await daemon.step(watched())
        assert stage.last("t1").ready
        await stage.clock.advance(9)
        await daemon.step(watched(readiness=None))
        assert stage.last("t1").ready
        assert daemon.sandbox.calls[-2:] == ["withdraw t1", "return t1"]


# -- cut off -------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(("wish", "state"), [("", "running"), ("keep", "running"), ("stop", "failed")])
async def test_task_on_a_disconnected_node_follows_its_on_disconnect_policy(
    stage: Stage, wish: str, state: str
) -> None:
    async with stage.daemon() as daemon:
        daemon.worker.set_connected(leader=True)
        await daemon.complete(watched(on_disconnect=wish, readiness=None))
        for _ in range(8):  # a session says so at every try that fails
            daemon.worker.set_connected(leader=False)
            await stage.clock.advance(1)
        assert stage.states("t1")[-1] == "running"
        daemon.worker.set_connected(leader=False)
        await stage.clock.advance(4)
        assert stage.states("t1")[-1] == state


async def test_brief_disconnect_stops_no_task(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        daemon.worker.set_connected(leader=True)
        await daemon.complete(watched(on_disconnect="stop", readiness=None))
        for _ in range(3):
            daemon.worker.set_connected(leader=False)
            await stage.clock.advance(8)
            daemon.worker.set_connected(leader=True)
            await stage.clock.advance(1)
        assert stage.states("t1")[-1] == "running"


# -- devices and named resources -----------------------------------------------------------------------------
def gpu_task(**fields: object) -> AssignedTask:
    wish = GenericResource(discrete_resource_spec=DiscreteResource(kind="ssd", value=3))
    spec = TaskSpec(
        container_spec=ContainerSpec(image="app", env=("A=1",)),
        resources=Resources(reservations=Reservations(generic_resources=(wish,))),
    )
    return replace(assigned(), spec=spec, **fields)


def test_devices_and_named_gpus_are_passed_to_the_engine() -> None:
    request = DeviceRequest(count=2, capabilities=(("gpu",),))
    names = (NamedResource(kind="gpu", value="u1"), NamedResource(kind="gpu", value="u2"))
    task = gpu_task(devices=(Device(path_on_host="/dev/kvm"),), device_requests=(request,), resources=names)
    plan = build_container_plan(task, HOST, SandboxPlan(), ())
    host = build_create_body(plan, EngineVersions(ApiVersion(1, 41), MIN_API_VERSION))["HostConfig"]
    assert host["Devices"] == [
        {"PathOnHost": "/dev/kvm", "PathInContainer": "/dev/kvm", "CgroupPermissions": "rwm"}
    ]
    assert host["DeviceRequests"] == [{"DeviceIDs": ["u1", "u2"], "Capabilities": [["gpu"]]}]
    assert plan.spec.env == ("A=1", "DOCKER_RESOURCE_GPU=u1,u2", "DOCKER_RESOURCE_SSD=3")
    with pytest.raises(Unsupported, match=r"1\.40"):
        build_create_body(plan, EngineVersions(ApiVersion(1, 39), MIN_API_VERSION))


def test_gpu_count_is_passed_unchanged_without_named_resources() -> None:
    request = DeviceRequest(count=1, capabilities=(("gpu",),))
    plan = build_container_plan(gpu_task(device_requests=(request,)), HOST, SandboxPlan(), ())
    assert plan.device_requests == (request,)
