"""The fallback's assessment of Docker's tasks, and the progress lines that result from it."""

from __future__ import annotations

import io
from types import SimpleNamespace
from typing import Any

import pytest

from shoal.cli.commands.services.service_inspect import format_service
from shoal.cli.services.convergence import explain_failure
from shoal.cli.services.progress import (
    LineDisplay,
    ProgressBar,
    ProgressView,
    TerminalDisplay,
    build_view,
    describe_next_run,
)
from shoal.client.util.redraw import format_redraw
from shoal.deploy.docker_progress import assess_service
from shoal.deploy.progress import Target, Tracker, WaitOptions
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
NODES = frozenset({"node1", "node2"})


def service(mode: dict[str, Any] | None = None, **members: Any) -> dict[str, Any]:
    return {
        "ID": "svc",
        "Spec": {"Mode": mode or {"Replicated": {"Replicas": 2}}, **members.pop("spec", {})},
        **members,
    }


def task(
    slot: int = 1, state: str = "running", desired: str = "running", node: str = "node1", **members: Any
) -> dict[str, Any]:
    status = {
        "State": state,
        "Timestamp": members.pop("at", "2026-01-01T00:00:00Z"),
        **({"Err": members.pop("err")} if "err" in members else {}),
    }
    return {
        "ID": f"task{slot}",
        "Slot": slot,
        "NodeID": node,
        "DesiredState": desired,
        "Status": status,
        **members,
    }


def observe(service, tasks, *, outdated_tasks=(), baseline_iteration=0, tracker=None, now=0.0, **options):
    """Assess one poll, and return its lines and its result."""
    target, options = Target("svc", 0, baseline_iteration), WaitOptions(**options)
    row = assess_service(service, tasks, NODES, outdated=outdated_tasks, target=target, options=options)
    result = (tracker or Tracker(options, now)).observe({"": row}, now)[""]
    return SimpleNamespace(
        **build_view(result)._asdict(),
        converged=row.state == "healthy",
        unsuitable_nodes=row.skipped,
        job=row.is_job,
        done=result.is_done,
        failure=explain_failure(None, row) if result.is_failed else "",
    )


def test_running_task_that_is_not_ready_does_not_count() -> None:
    assert not observe(service(), [task(1), task(2, Shoal={"Ready": False})]).converged


def test_crash_loop_counts_only_failures_of_the_current_update() -> None:
    failed = [task(1, "rejected", "ready", err="No such image: x", CreatedAt="2026-01-01T00:00:00Z")] * 3
    GOLDEN.check("wait: crash loop", observe(service(), failed).failure)
    assert not observe(service(), failed[1:]).failure
    assert not observe(service(), [*failed, task(1)]).failure
    resumed = service(UpdateStatus={"State": "updating", "StartedAt": "2026-01-01T00:01:00Z"})
    assert not observe(resumed, failed).failure


def test_replicas_are_counted_and_drawn_slot_by_slot() -> None:
    view = observe(service(), [task(2, "preparing"), task(5, "running")])
    assert view.overall == (ProgressBar("overall progress", "1 out of 2 tasks"),)
    assert view.bars == (ProgressBar("1/2", "preparing", 6, 9), ProgressBar("2/2", "running", 9, 9))
    assert not view.converged


def test_a_slot_without_a_task_has_an_empty_line() -> None:
    assert observe(service(), [task(1)]).bars == (
        ProgressBar("1/2", "running", 9, 9),
        ProgressBar("2/2", ""),
    )


def test_of_several_tasks_in_a_slot_the_one_that_is_to_go_on_counts() -> None:
    view = observe(service(), [task(1, "running"), task(1, "failed", "shutdown"), task(2, "running")])
    assert view.converged
    assert not observe(service(), [task(1, "running"), task(1, "starting"), task(2, "running")]).converged


def test_a_task_on_a_node_that_is_down_does_not_count() -> None:
    assert not observe(service(), [task(1), task(2, node="gone")]).converged


def test_a_failure_is_shown_in_its_replicas_line() -> None:
    view = observe(service(), [task(1, "pending", err="no suitable node\n(1 node not available)"), task(2)])
    assert view.bars[0] == ProgressBar("1/2", "no suitable node (1 node not available)")


def test_more_than_twenty_replicas_are_only_counted() -> None:
    view = observe(service({"Replicated": {"Replicas": 21}}), [task(n) for n in range(1, 22)])
    assert (view.bars, view.converged) == ((), True)


def test_of_many_replicas_each_fault_is_shown_once() -> None:
    tasks = [task(number, "rejected", "ready", err="No such image: x") for number in range(1, 30)]
    view = observe(service({"Replicated": {"Replicas": 30}}), [*tasks, task(30)])
    assert view.bars == (ProgressBar("29 tasks", "No such image: x"),)


def test_a_pipe_is_told_once_what_is_wrong_with_every_replica() -> None:
    out = io.StringIO()
    display = LineDisplay(out)
    tasks = [task(number, "rejected", "ready", err="No such image: x") for number in (1, 2, 3)]
    for number in range(1, 4):
        display.show(observe(service({"Replicated": {"Replicas": 3}}), tasks[:number]))
    assert out.getvalue().splitlines() == ["overall progress: 0 out of 3 tasks", "1/3: No such image: x"]


def test_a_service_of_no_replicas_has_converged() -> None:
    assert observe(service({"Replicated": {"Replicas": 0}}), []).converged


def test_while_a_global_service_is_updated_the_nodes_count_whose_turn_comes_yet() -> None:
    view = observe(service({"Global": {}}), [task(0)], outdated_tasks=[task(0, node="node2")])
    assert (view.overall, view.converged) == ((ProgressBar("overall progress", "1 out of 2 tasks"),), False)
    assert observe(
        service({"Global": {}}),
        [task(0), task(0, node="node2")],
        outdated_tasks=[task(0, node="node2")],
    ).converged


def test_a_global_service_has_converged_when_every_node_that_has_a_task_runs_it() -> None:
    mode = {"Global": {}}
    assert observe(service(mode), []).overall == (ProgressBar("overall progress", "waiting for new tasks"),)
    tasks = [task(0, node="node1"), task(0, "starting", node="node2")]
    assert observe(service(mode), tasks).overall[0].text == "1 out of 2 tasks"
    assert observe(service(mode), [task(0, node="node1")]).converged


def test_a_global_service_does_not_wait_for_a_node_that_is_down() -> None:
    """It keeps its task there, up to date or not."""
    away = task(0, node="gone")
    assert observe(service({"Global": {}}), [task(0), away]).converged
    assert observe(service({"Global": {}}), [task(0)], outdated_tasks=[away]).converged
    assert not observe(service({"Global": {}}), [away]).converged


def test_a_global_service_does_not_wait_for_a_node_that_cannot_run_it() -> None:
    without_gpu = task(0, "pending", node="node2", err="no suitable node (insufficient resources on 1 node)")
    view = observe(service({"Global": {}}), [task(0), without_gpu])
    assert (view.converged, view.unsuitable_nodes) == (True, 1)
    # An update stops the old task of each node before the new one may have its GPU.
    updating = service({"Global": {}}, UpdateStatus={"State": "updating"})
    assert not observe(updating, [task(0), without_gpu]).converged
    about_to_begin = observe(service({"Global": {}}), [without_gpu], outdated_tasks=[task(0, node="node2")])
    assert (about_to_begin.converged, about_to_begin.unsuitable_nodes) == (False, 0)


@pytest.mark.parametrize(("mode", "state"), [("Global", "running"), ("GlobalJob", "complete")])
def test_a_node_that_was_drained_is_not_waited_for(mode: str, state: str) -> None:
    given_up = task(0, "shutdown", "shutdown", node="node2")
    assert observe(service({mode: {}}), [task(0, state), given_up]).converged
    assert not observe(
        service({mode: {}}), [task(0, state), task(0, "failed", "shutdown", node="node2")]
    ).converged


def test_a_global_job_is_not_done_because_its_nodes_went_down() -> None:
    job = service({"GlobalJob": {}})
    assert not observe(job, [task(0, "running", "complete", node="gone")]).converged
    assert observe(job, [task(0, "running", "complete")]).overall[0].text == "0 out of 1 complete"
    assert observe(job, [task(0, "complete", "complete", node="gone")]).converged


def test_a_job_is_done_when_all_its_completions_are() -> None:
    job = service(
        {"ReplicatedJob": {"TotalCompletions": 3, "MaxConcurrent": 2}},
        JobStatus={"JobIteration": {"Index": 7}},
    )
    now = {"JobIteration": {"Index": 7}}
    tasks = [
        task(0, "complete", "complete", **now),
        task(1, "running", "complete", **now),
        task(2, "complete", "complete"),
    ]
    view = observe(job, tasks)
    assert [bar.text for bar in view.overall] == ["1 out of 3 complete", "1 out of 2 tasks"]
    assert not view.converged
    done = [task(slot, "complete", "complete", **now) for slot in range(3)]
    assert observe(job, done).converged
    assert observe(service({"GlobalJob": {}}), [task(0, "complete", "complete")]).converged


def test_a_rollback_is_said_in_the_count() -> None:
    rolling = service(UpdateStatus={"State": "rollback_started"})
    assert observe(rolling, [task(1)]).overall[0].text == "rolling back update: 1 out of 2 tasks"


CONVERGED, UNDERWAY = [task(1), task(2)], [task(1)]


def notes(of, steps, **options) -> list[str]:
    tracker = Tracker(WaitOptions(**options), 0.0)
    views = [observe(of, tasks, tracker=tracker, now=now, **options) for now, tasks in steps]
    return [view.failure or (view.note.text if view.note else "") + " DONE" * view.done for view in views]


def test_convergence_must_hold_for_the_monitor_time() -> None:
    steps = [(0.0, UNDERWAY), (1.0, CONVERGED), (3.5, CONVERGED), (6.0, CONVERGED)]
    assert notes(service(), steps) == [
        "",
        "Waiting 5 seconds to verify that tasks are stable...",
        "Waiting 3 seconds to verify that tasks are stable...",
        "Service svc converged DONE",
    ]


def test_a_failure_while_waiting_starts_the_wait_again() -> None:
    monitored = service(spec={"UpdateConfig": {"Monitor": 2_000_000_000}})
    steps = [(0.0, CONVERGED), (1.0, UNDERWAY), (2.0, CONVERGED), (3.0, CONVERGED), (4.0, CONVERGED)]
    assert notes(monitored, steps) == [
        "Waiting 2 seconds to verify that tasks are stable...",
        "Detected task failure",
        "Waiting 2 seconds to verify that tasks are stable...",
        "Waiting 1 seconds to verify that tasks are stable...",
        "Service svc converged DONE",
    ]


def test_a_job_needs_no_watching_once_it_is_complete() -> None:
    assert notes(service(JOB), [(0.0, [task(0, "complete", "complete")])]) == ["job complete DONE"]


def test_a_paused_update_fails_with_the_tasks_own_reason() -> None:
    paused = service(UpdateStatus={"State": "paused", "Message": "update paused due to failure"})
    failed = [
        task(1, "failed", err="exit 1", at="2026-01-01T00:00:01Z"),
        task(2, "failed", err="exit 2", at="2026-01-01T00:00:02Z"),
    ]
    verdict = observe(paused, failed, now=0.0)
    assert verdict.failure == "service update paused: update paused due to failure (task task2: exit 2)"


@pytest.mark.parametrize(
    ("state", "error", "expected"),
    [
        ("ready", "backoff", "(task task1: no such device)"),
        ("pending", "no suitable node", "(task task2: no suitable node)"),
        ("rejected", "no such image", "(task task2: no such image)"),
    ],
)
def test_backoff_does_not_hide_the_cause_of_a_paused_update(state: str, error: str, expected: str) -> None:
    paused = service(UpdateStatus={"State": "paused", "Message": "update paused due to failure"})
    tasks = [
        task(1, "failed", "shutdown", err="no such device", at="2026-01-01T00:00:01Z"),
        task(2, state, "ready", err=error, at="2026-01-01T00:00:02Z"),
    ]
    assert observe(paused, tasks, now=0.0).failure.endswith(expected)


@pytest.mark.parametrize(
    ("asked", "outcome"),
    [(False, ": rollback completed"), (True, "Service svc converged DONE")],
)
def test_a_rollback_that_nobody_asked_for_is_a_failure(asked: bool, outcome: str) -> None:
    rolled = service(UpdateStatus={"State": "rollback_completed", "Message": "rollback completed"})
    shown = notes(rolled, [(0.0, CONVERGED), (6.0, CONVERGED)], is_rollback=asked)
    assert shown[-1].endswith(outcome)


ONCE_FAILED = task(1, "failed", "shutdown", err="exit 3")


@pytest.mark.parametrize(
    ("mode", "tasks", "failure"),
    [
        ({"Replicated": {}}, [ONCE_FAILED], "replica not restarted"),
        ({"ReplicatedJob": {}}, [ONCE_FAILED], "job not restarted"),
        (
            {"GlobalJob": {}},
            [{**ONCE_FAILED, "Slot": 0}],
            "global task not restarted",
        ),
        ({"Replicated": {}}, [ONCE_FAILED, task(1, "pending", "ready", node="")], ""),
        (
            {"ReplicatedJob": {}},
            [{**ONCE_FAILED, "Slot": 0}, task(0, "running", "complete", node="node2")],
            "",
        ),
        ({"Replicated": {}}, [{**ONCE_FAILED, "DesiredState": "running"}], ""),
    ],
)
def test_a_replica_that_nobody_starts_again_ends_the_wait(
    mode: dict[str, Any], tasks: list[dict[str, Any]], failure: str
) -> None:
    of = service(mode)
    actual = observe(of, tasks, now=0.0).failure
    assert bool(actual) == bool(failure)
    if failure:
        GOLDEN.check(f"wait: {failure}", actual)


@pytest.mark.parametrize("state", ["updating", "rollback_started"])
def test_what_an_update_makes_of_a_failed_task_is_waited_for(state: str) -> None:
    rolling = service(UpdateStatus={"State": state, "Message": "it goes on"})
    assert not observe(rolling, [ONCE_FAILED], now=0.0).failure


def test_what_ran_to_its_end_as_its_policy_allows_counts() -> None:
    assert observe(service({"Replicated": {"Replicas": 1}}), [task(1, "complete", "shutdown")]).converged
    assert not observe(service({"Replicated": {"Replicas": 1}}), [task(1, "complete")]).converged


def test_a_wait_for_the_disruption_budget_is_shown() -> None:
    message = "update in progress; waiting for db.2"
    waiting = service(UpdateStatus={"State": "updating", "Code": "disruption_budget", "Message": message})
    assert notes(waiting, [(0.0, UNDERWAY)]) == ["waiting for db.2"]


def test_a_rollback_is_announced_once() -> None:
    rolling = service(UpdateStatus={"State": "rollback_started", "Message": "update rolled back"})
    out = io.StringIO()
    display = LineDisplay(out)
    for _ in range(2):
        display.show(observe(rolling, UNDERWAY))
    assert out.getvalue().count("rollback: update rolled back") == 1


def test_in_a_pipe_each_line_is_written_once() -> None:
    out = io.StringIO()
    lines = LineDisplay(out)
    tracker = Tracker(WaitOptions(), 0.0)
    pending = [task(1), task(2, "pending", err="no suitable node")]
    for now, tasks in ((0, pending), (1, UNDERWAY), (2, CONVERGED), (3, CONVERGED), (7, CONVERGED)):
        lines.show(observe(service(), tasks, tracker=tracker, now=now))
    assert out.getvalue().splitlines() == [
        "overall progress: 1 out of 2 tasks",
        "2/2: no suitable node",
        "overall progress: 2 out of 2 tasks",
        "verify: Waiting 5 seconds to verify that tasks are stable...",
        "verify: Service svc converged",
    ]


def test_on_a_terminal_lines_are_drawn_over_the_old_ones() -> None:
    assert format_redraw(0, ["a", "b"]) == "\x1b[2K\ra\n\x1b[2K\rb\n"
    assert format_redraw(2, ["c"]) == "\x1b[2A\x1b[2K\rc\n\x1b[2K\n\x1b[1A"


def test_an_update_that_is_tried_goes_on_until_its_canaries_wait_for_somebody() -> None:
    """Also when there are as many of them as replicas: the old tasks serve still."""
    tasks = [task(1), task(2)]
    update = {"State": "updating", "Message": "canary: 2 of 2 serve, promoted in 9m"}
    tried = service(
        UpdateStatus=update, Shoal={"Canaries": {"DueAt": "2026-01-01T00:10:00Z", "Tried": False}}
    )
    verdict = observe(tried, tasks, now=100.0)
    assert (verdict.note, verdict.done, verdict.failure) == (ProgressBar("", update["Message"]), False, "")
    waits = service(
        UpdateStatus={**update, "State": "paused"}, Shoal={"Canaries": {"DueAt": "", "Tried": True}}
    )
    assert observe(waits, tasks, now=200.0).done
    failed = service(
        UpdateStatus={**update, "State": "paused"}, Shoal={"Canaries": {"DueAt": "", "Tried": False}}
    )
    assert "service update paused" in observe(failed, tasks, now=300.0).failure


WAITING = {
    "Runs": {
        "Next": "2026-01-01T02:00:00Z",
        "Timezone": "Europe/Berlin",
        "Last": {"Run": 1, "State": "complete"},
    }
}
JOB = {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}


def test_a_job_that_waits_for_its_time_is_as_it_should_be() -> None:
    scheduled = service(JOB, Shoal=WAITING)
    verdict = observe(scheduled, [], now=0.0)
    assert verdict.done
    assert verdict.note == ProgressBar("", verdict.note.text)
    GOLDEN.check("job: next run", verdict.note.text)


def test_the_next_runs_tell_whether_the_schedule_is_the_one_that_was_meant() -> None:
    """`* * */4 * * *` has six fields, and the first one is for seconds."""
    runs = {**WAITING["Runs"], "Upcoming": ["2026-01-01T02:00:00Z", "2026-01-01T02:00:01Z"]}
    GOLDEN.check("job: next runs", describe_next_run(runs))


def test_a_job_that_never_ran_and_has_no_time_is_not_waited_for() -> None:
    view = observe(service(JOB, Shoal={"Runs": {}}), [])
    assert view.converged
    assert view.note.text.endswith("`shoal service run`")


def test_an_update_does_not_wait_for_the_run_that_went_on_before() -> None:
    goes_on = {"Runs": {**WAITING["Runs"], "Last": {"Run": 2, "State": "running"}}}
    scheduled = service(JOB, Shoal=goes_on, JobStatus={"JobIteration": {"Index": 2}})
    assert observe(scheduled, [], baseline_iteration=2).converged
    assert not observe(scheduled, [], baseline_iteration=1).converged, "one that it started is followed"


def test_a_run_is_followed_to_its_end() -> None:
    scheduled = service(JOB, Shoal=WAITING, JobStatus={"JobIteration": {"Index": 2}})
    going = task(0, "running", "complete", JobIteration={"Index": 2})
    assert not observe(scheduled, [going], follow_run=True).converged
    assert observe(
        scheduled, [task(0, "complete", "complete", JobIteration={"Index": 2})], follow_run=True
    ).converged


def test_a_run_of_a_service_with_the_labels_of_swarm_cronjob_is_a_job_too() -> None:
    scheduled = service(
        {"Replicated": {"Replicas": 0}}, Shoal=WAITING, JobStatus={"JobIteration": {"Index": 2}}
    )
    view = observe(scheduled, [task(1, "complete", "complete", JobIteration={"Index": 2})], follow_run=True)
    assert (view.converged, view.job) == (True, True)


@pytest.mark.parametrize("after", [600 * 10**9, 0])
def test_a_service_tells_how_its_updates_are_tried(after: int) -> None:
    page = format_service(
        {"ID": "i", "Spec": {"Name": "web"}, "Shoal": {"UpdateCanary": "25%", "UpdatePromoteAfter": after}},
        {},
    )
    (line,) = (line for line in page.splitlines() if "Canary" in line)
    GOLDEN.check(f"inspect: canary promoted after {after} ns", line)


def test_on_a_low_screen_only_the_sum_is_drawn(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lines that have left it cannot be redrawn: five times a second all tasks were written again."""
    bars = tuple(ProgressBar(f"{number}/9", "running", 9, 9) for number in range(1, 10))
    drawn = []
    for rows in ("24", "8"):
        monkeypatch.setenv("LINES", rows)
        monkeypatch.setenv("COLUMNS", "80")
        out = io.StringIO()
        TerminalDisplay(out).show(ProgressView((ProgressBar("overall progress", "9 out of 9 tasks"),), bars))
        drawn.append(out.getvalue().count("\n"))
    assert drawn == [10, 1]
