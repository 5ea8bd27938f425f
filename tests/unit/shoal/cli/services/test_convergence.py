"""The progress lines that a command shows for the rows that a manager reports."""

import io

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
from shoal.deploy.progress import Progress, Replica, Tracker, WaitOptions
from shoal_common.api.services.exit_reasons import PROCESS_EXITED
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")


def replica(slot=1, state="running", error=""):
    return Replica(slot, "node1", state, error)


def row(*replicas, desired=2, **fields):
    healthy = sum(item.state in ("running", "complete") for item in replicas)
    defaults = {"state": "healthy" if healthy == desired else "progressing", "monitor_period": 5.0}
    return Progress(id="svc", desired=desired, healthy=healthy, replicas=replicas, **defaults | fields)


CONVERGED, UNDERWAY = row(replica(1), replica(2)), row(replica(1))


def observe(*steps):
    """Return the lines at each (time, row)."""
    tracker = Tracker(WaitOptions(), 0.0)
    return [build_view(tracker.observe({"": progress}, now)[""]) for now, progress in steps]


def view(progress):
    return observe((0.0, progress))[0]


def write_to_pipe(views):
    out = io.StringIO()
    display = LineDisplay(out)
    for lines in views:
        display.show(lines)
    return out.getvalue().splitlines()


def test_a_wait_names_what_it_waits_for():
    hook = row(state="waiting", message="waiting for service api.pre-start to complete")
    assert view(hook).note == ProgressBar("waiting", "service api.pre-start to complete")
    slow = row(replica(1, "starting"), message="starting: not checked yet", progress_timeout=600.0)
    at_first, later = observe((0.0, slow), (60.0, slow))
    assert at_first.note is None
    assert later.note == ProgressBar("waiting", "starting: not checked yet; progress deadline in 9m0s")


def test_a_job_that_is_finishing_shows_no_error():
    (bar,) = view(row(replica(error=PROCESS_EXITED), desired=1, mode="replicated-job")).bars
    assert bar.text == "running"


def test_replicas_are_counted_and_drawn_slot_by_slot():
    lines = view(row(replica(2, "preparing"), replica(5)))
    assert lines.overall == (ProgressBar("overall progress", "1 out of 2 tasks"),)
    assert lines.bars == (ProgressBar("1/2", "preparing", 6, 9), ProgressBar("2/2", "running", 9, 9))


def test_slot_without_a_task_has_an_empty_line():
    assert view(UNDERWAY).bars == (ProgressBar("1/2", "running", 9, 9), ProgressBar("2/2", ""))


def test_error_is_shown_in_its_replicas_line():
    lines = view(row(replica(1, "pending", "no suitable node\n(1 node not available)"), replica(2)))
    assert lines.bars[0] == ProgressBar("1/2", "no suitable node (1 node not available)")


def test_large_service_shows_each_error_once_and_no_other_replicas():
    assert view(row(*map(replica, range(1, 22)), desired=21)).bars == ()
    rejected = [replica(slot, "rejected", "No such image: x") for slot in range(1, 30)]
    assert view(row(*rejected, replica(30), desired=30)).bars == (
        ProgressBar("29 tasks", "No such image: x"),
    )


def test_pipe_gets_an_error_of_every_replica_once():
    rejected = [replica(slot, "rejected", "No such image: x") for slot in (1, 2, 3)]
    lines = write_to_pipe(view(row(*rejected[:count], desired=3)) for count in (1, 2, 3))
    assert lines == ["overall progress: 0 out of 3 tasks", "1/3: No such image: x"]


def test_global_service_without_tasks_waits_for_them():
    lines = view(row(desired=0, mode="global", state="progressing"))
    assert lines.overall == (ProgressBar("overall progress", "waiting for new tasks"),)


def test_job_shows_completions_and_active_tasks():
    job = row(replica(1, "complete"), replica(2, "starting"), desired=3, mode="replicated job")
    lines = view(job._replace(active=1, max_concurrent=2))
    assert [bar.text for bar in lines.overall] == ["1 out of 3 complete", "1 out of 2 tasks"]


def test_complete_job_is_not_monitored():
    assert view(row(replica(1, "complete"), desired=1, mode="replicated job")).note.text == "job complete"


def test_rollback_is_counted_and_announced_once():
    rolling = UNDERWAY._replace(
        is_rolled_back=True, update_state="rollback_started", update_message="update rolled back"
    )
    assert write_to_pipe([view(rolling)] * 2) == [
        "overall progress: rolling back update: 1 out of 2 tasks",
        "rollback: update rolled back",
    ]


def test_failure_during_the_monitor_period_restarts_it():
    steps = [(0.0, CONVERGED), (1.0, UNDERWAY), (2.0, CONVERGED), (4.5, CONVERGED), (7.0, CONVERGED)]
    assert [lines.note.text for lines in observe(*steps)] == [
        "Waiting 5 seconds to verify that tasks are stable...",
        "Detected task failure",
        "Waiting 5 seconds to verify that tasks are stable...",
        "Waiting 3 seconds to verify that tasks are stable...",
        "Service svc converged",
    ]


def test_paused_update_is_explained_with_the_tasks_error():
    paused = Progress(
        update_state="paused",
        update_message="update paused due to failure",
        task_id="task2",
        message="exit 2",
    )
    expected = "service update paused: update paused due to failure (task task2: exit 2)"
    assert explain_failure(None, paused) == expected


@pytest.mark.parametrize("fields", [{"code": "disruption_budget"}, {"has_canaries": True}])
def test_update_says_what_it_waits_for(fields):
    waiting = UNDERWAY._replace(update_message="update in progress; waiting for db.2", **fields)
    assert view(waiting).note == ProgressBar("", "waiting for db.2")


def test_pipe_gets_each_line_once():
    pending = row(replica(1), replica(2, "pending", "no suitable node"))
    views = observe((0, pending), (1, UNDERWAY), (2, CONVERGED), (3, CONVERGED), (7, CONVERGED))
    assert write_to_pipe(views) == [
        "overall progress: 1 out of 2 tasks",
        "2/2: no suitable node",
        "overall progress: 2 out of 2 tasks",
        "verify: Waiting 5 seconds to verify that tasks are stable...",
        "verify: Service svc converged",
    ]


def test_on_a_terminal_lines_are_drawn_over_the_old_ones() -> None:
    assert format_redraw(0, ["a", "b"]) == "\x1b[2K\ra\n\x1b[2K\rb\n"
    assert format_redraw(2, ["c"]) == "\x1b[2A\x1b[2K\rc\n\x1b[2K\n\x1b[1A"


def test_idle_job_says_when_it_runs():
    runs = {"Next": "2026-01-01T02:00:00Z", "Timezone": "Europe/Berlin"}
    job = row(desired=0, mode="replicated job")
    GOLDEN.check("job: next run", view(job._replace(runs=runs)).note.text)
    upcoming = ["2026-01-01T02:00:00Z", "2026-01-01T02:00:01Z"]
    GOLDEN.check("job: next runs", describe_next_run({**runs, "Upcoming": upcoming}))
    assert view(job._replace(runs={})).note.text.endswith("`shoal service run`")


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
