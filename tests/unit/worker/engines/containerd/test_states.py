"""What the port shows of a container follows from containerd's records, its processes and our own notes."""

from collections.abc import Sequence
from itertools import count

from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.specs import SECOND, HealthConfig
from worker.engines.containerd.health import Health, HealthMonitor, apply_probe_result, build_probe_command
from worker.engines.containerd.messages import CREATED, RUNNING, STOPPED, Container, TaskProcess
from worker.engines.containerd.run_records import RunRecord
from worker.engines.containerd.states import (
    ContainerMetadata,
    apply_run_record,
    build_container_state,
    decode_metadata,
    encode_metadata,
)
from worker.interfaces import ContainerState, ExecResult

SAID = ContainerMetadata(name="web.1.x", labels={"a": "b" * 5000})
STARTED = RunRecord(pid=7, started_at="noon")


def shown(run: RunRecord | None, process: TaskProcess | None = None) -> ContainerState:
    return build_container_state("c1", SAID, run, process, Health())


def test_a_description_comes_back_however_long_its_labels_are() -> None:
    assert decode_metadata(Container(extensions=encode_metadata(SAID))) == SAID
    assert decode_metadata(Container(id="a shim's keeper")) is None


def test_what_never_ran_is_created_only() -> None:
    for state in (shown(None), shown(RunRecord()), shown(STARTED, TaskProcess(pid=7, status=CREATED))):
        assert (state.created_only, state.running, state.started_at) == (True, False, "")


def test_what_runs_and_what_has_ended() -> None:
    runs = shown(STARTED, TaskProcess(pid=7, status=RUNNING))
    assert (runs.running, runs.pid, runs.started_at) == (True, 7, "noon")
    ended = shown(RunRecord(pid=7, started_at="noon", exit_code=3, settled=True))
    assert (ended.running, ended.created_only, ended.exit_code, ended.started_at) == (False, False, 3, "noon")
    assert (
        shown(RunRecord(pid=7, exit_code=137, cause="its shim died", settled=True)).error == "its shim died"
    )


def test_another_process_than_ours_is_somebody_elses_start() -> None:
    assert shown(STARTED, TaskProcess(pid=8, status=RUNNING)).started_at == "by another program, as process 8"


def test_a_busy_shim_makes_no_other_process_of_a_task() -> None:
    silent = TaskProcess(id="c1")
    assert apply_run_record(silent, STARTED) == TaskProcess(id="c1", pid=7, status=RUNNING)
    assert apply_run_record(silent, RunRecord(pid=7, exit_code=3)) == TaskProcess(
        id="c1", pid=7, status=STOPPED, exit_status=3
    )
    assert apply_run_record(silent, RunRecord()) == silent


def test_so_many_failed_checks_in_a_row_make_unhealthy_but_not_while_it_starts() -> None:
    check = HealthConfig(test=("CMD", "x"), interval=SECOND, retries=2)
    bad, good = ExecResult(exit_code=1, output="no"), ExecResult(exit_code=0)
    starting = apply_probe_result(Health(), bad, check, in_start_period=True)
    assert (starting.status, starting.failures, starting.log) == ("starting", 0, "no")
    once = apply_probe_result(starting, bad, check, in_start_period=False)
    assert (once.status, apply_probe_result(once, bad, check, in_start_period=False).status) == (
        "starting",
        "unhealthy",
    )
    healthy = apply_probe_result(once, good, check, in_start_period=False)
    assert (healthy.status, apply_probe_result(healthy, bad, check, in_start_period=True).status) == (
        "healthy",
        "healthy",
    )


async def test_the_latest_checks_are_remembered_with_what_they_said() -> None:
    clock, asked = ManualClock(), count(1)

    async def probe(_container: str, _command: Sequence[str]) -> ExecResult:
        return ExecResult(exit_code=0, output=f"answer {next(asked)}")

    checks = HealthMonitor(probe, clock, on_change=lambda _: None)
    async with background(checks.run):
        await clock.advance(0)  # it has begun
        checks.start("c1", HealthConfig(test=("CMD", "x"), interval=SECOND, timeout=SECOND, retries=2))
        await clock.advance(7)
        assert [one.result.output for one in checks.get("c1").probes] == [
            f"answer {number}" for number in range(3, 8)
        ]


def test_the_words_of_a_check() -> None:
    assert build_probe_command(HealthConfig(test=("CMD", "a", "b"))) == ["a", "b"]
    assert build_probe_command(HealthConfig(test=("CMD-SHELL", "a && b"))) == ("/bin/sh", "-c", "a && b")
