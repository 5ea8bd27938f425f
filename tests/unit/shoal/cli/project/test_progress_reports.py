"""Commands of a project say what they wait for, and why a service does not run."""

from contextlib import nullcontext
from typing import Any
from unittest.mock import MagicMock

import pytest

from shoal.cli.commands.projects import project_lifecycle
from shoal.cli.project import failures, logs
from shoal.cli.project.progress import ProjectProgressDisplay
from shoal.client.errors import CliError
from shoal.client.flags.parser import Flags, ParsedArguments
from shoal.deploy.deployed import DeployedProject
from shoal.deploy.progress import Progress, Result, Target, Tracker, WaitOptions
from shoal.deploy.project import lifecycle
from shoal.deploy.wait import ServicesFailed
from shoal_common.api.stacks.project_data import build_stopped_spec
from shoal_common.api.stacks.variables import StoredValues

SPEC = {"Name": "shop_web", "Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": {}}
SHOP = DeployedProject("shop", {"web": {"ID": "s1", "Spec": SPEC, "Version": {"Index": 1}}})


def make_session() -> Any:
    return MagicMock(
        **{
            "stored_values.__contains__.return_value": True,
            "stored_values.__getitem__.return_value": StoredValues(),
        }
    )


def test_the_reason_is_shown_although_the_node_with_the_logs_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    task = {"ID": "t1", "State": "failed", "Reasons": ["failed with exit code 3"]}
    answers = {
        "/shoal/services/s1/why": {"Name": "shop_web", "Reasons": [], "Causes": [], "Tasks": [task]},
        "/tasks/t1": {"Status": {"ContainerStatus": {"ContainerID": "c1"}}},
    }
    session: Any = MagicMock(up_command="shoal up")
    session.client.get = lambda path, _: answers[path]
    monkeypatch.setattr(
        failures, "wait_for_services", MagicMock(side_effect=ServicesFailed({"web": Progress()}))
    )
    monkeypatch.setattr(failures, "fetch_deployed_project", lambda *_: SHOP)
    monkeypatch.setattr(failures, "print_log_tail", MagicMock(side_effect=CliError("some lines are missing")))
    with pytest.raises(CliError, match=r"web: failed with exit code 3\n.*shoal up"):
        failures.wait_until_running(session, "shop", {"web": Target("s1")}, WaitOptions())
    session.warn.assert_called_once_with("some lines are missing")


@pytest.mark.parametrize(
    "frame", ["    at load (loader:1:2)", "\tat Main.run(Main.java:3)", "\tfrom app.rb:3"]
)
def test_log_of_a_failed_task_shows_the_error_above_a_long_stack_trace(
    monkeypatch: pytest.MonkeyPatch, frame: str
) -> None:
    log = [*["starting"] * 50, "Cannot find module", "Require stack:", *[frame] * 80, *["details"] * 8]
    session: Any = MagicMock()
    session.client.get.return_value = {"ID": "t1", "Status": {"ContainerStatus": {"ContainerID": "c1"}}}
    session.client.stream = lambda _, query: nullcontext(log[-query["tail"] :])
    monkeypatch.setattr(logs, "iter_frames", lambda lines: [(2, line.encode()) for line in lines])
    shown = []
    monkeypatch.setattr(
        logs, "_write_lines", lambda _, __, lines, ___: shown.append(lines[0].decode().strip())
    )
    failures._print_task_log(session, MagicMock(task="t1"), "web")
    trace = [*[frame.strip()] * 3, "(77 more stack frames)"]
    assert shown == [*["starting"] * 6, "Cannot find module", "Require stack:", *trace, *["details"] * 8]


@pytest.mark.parametrize(("command", "said"), [("restart", "Restarting web"), ("start", "Starting web")])
def test_a_command_says_at_once_what_it_waits_for(
    monkeypatch: pytest.MonkeyPatch, command: str, said: str
) -> None:
    session: Any = make_session()
    monkeypatch.setattr(project_lifecycle, "fetch_selected_project", lambda *_: SHOP)
    monkeypatch.setattr(
        project_lifecycle,
        "wait_until_running",
        lambda *_, **__: session.print_line.assert_called_once_with(f"{said} in project shop"),
    )
    monkeypatch.setattr(project_lifecycle, "wait_for_verdict", lambda *_, **__: None)
    getattr(project_lifecycle, command).handler(session, ParsedArguments(Flags({}), ()))


def test_scale_waits_for_all_services_at_once_by_their_names(monkeypatch: pytest.MonkeyPatch) -> None:
    changed, waited = MagicMock(), MagicMock()
    monkeypatch.setattr(project_lifecycle, "fetch_selected_project", lambda *_: SHOP)
    monkeypatch.setattr(lifecycle, "update_service_spec", changed)
    monkeypatch.setattr(project_lifecycle, "wait_until_running", waited)
    session: Any = make_session()
    project_lifecycle.scale.handler(session, ParsedArguments(Flags({}), ("web=3",)))
    assert changed.call_args.args[2]["Mode"] == {"Replicated": {"Replicas": 3}}
    assert waited.call_args.args[2] == {"web": Target("s1", since=2)}
    for word in ("web", "web=", "web=many", "web=-1"):
        with pytest.raises(CliError, match="web=3"):
            project_lifecycle.scale.handler(session, ParsedArguments(Flags({}), (word,)))


@pytest.mark.parametrize(("flags", "expected"), [({}, ["db", "cache", "web"]), ({"no-deps": True}, ["web"])])
def test_scale_starts_dependencies_that_are_stopped_or_have_exited(
    monkeypatch: pytest.MonkeyPatch, flags: dict[str, Any], expected: list[str]
) -> None:
    def service(name: str, spec: dict[str, Any], *dependencies: str) -> dict[str, Any]:
        depends_on = [{"Service": f"shop_{other}"} for other in dependencies]
        return {"ID": name, "Version": {"Index": 1}, "Spec": spec, "Shoal": {"DependsOn": depends_on}}

    services = {
        "db": service("db", build_stopped_spec(SPEC)),
        "cache": service("cache", SPEC),
        "api": service("api", SPEC, "db", "cache"),
        "web": service("web", SPEC, "api"),
        "unrelated": service("unrelated", build_stopped_spec(SPEC)),
    }
    changed = {}
    monkeypatch.setattr(
        project_lifecycle, "fetch_selected_project", lambda *_: DeployedProject("shop", services)
    )
    monkeypatch.setattr(project_lifecycle, "filter_services_to_restart", lambda *_: {"cache"})
    monkeypatch.setattr(project_lifecycle, "wait_until_running", MagicMock())
    monkeypatch.setattr(
        lifecycle, "update_service_spec", lambda _, service, spec, *__: changed.update({service["ID"]: spec})
    )
    project_lifecycle.scale.handler(make_session(), ParsedArguments(Flags(flags), ("web=3",)))
    assert list(changed) == expected
    assert not any(lifecycle.is_stopped({"Spec": spec}) for spec in changed.values())


def test_a_pipe_gets_what_services_wait_for_after_some_silence() -> None:
    session: Any = MagicMock(is_terminal=False)
    clock = [0.0]
    display = ProjectProgressDisplay(session, "shop", lambda: clock[0])
    starting, waiting, running = (
        Result(Progress(message="preparing")),
        Result(Progress(message="waiting for db")),
        Result(Progress(message="running"), is_done=True),
    )
    for now, result in ((1, starting), (6, starting), (7, waiting), (12, waiting), (13, running)):
        clock[0] = now
        display.show({"web": result})
    assert [call.args[0] for call in session.print_line.call_args_list] == [
        "  web  preparing",
        "  web  waiting for db",
        "= web  running",
    ]


def test_unchanged_service_gets_a_line_once_it_is_not_healthy() -> None:
    session: Any = MagicMock(is_terminal=False)
    display = ProjectProgressDisplay(session, "shop", unchanged=["db", "cache", "worker"])
    running = Result(Progress(state="healthy", message="running"), is_done=True)
    failed = Result(Progress(state="failed"), is_failed=True)
    display.show({"db": running, "cache": Result(Progress(message="preparing")), "worker": running})
    display.show({"db": running, "cache": running, "worker": failed})
    lines = [call.args[0] for call in session.print_line.call_args_list]
    assert lines == ["= cache   running", "x worker  failed"]


def test_slow_update_shows_its_whole_cause_and_its_deadline_at_80_columns(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    cause = "readiness: connections to port 8000 are refused: the task is listening on port 8080 instead"
    row = Progress(
        message=cause,
        desired=1,
        is_down=False,
        update_state="updating",
        rolls_back=True,
        progress_timeout=1200,
    )
    session = MagicMock(is_terminal=True)
    ProjectProgressDisplay(session, "shop").show(Tracker(WaitOptions(), 0).observe({"web": row}, 20))
    lines = session.out.write.call_args.args[0].replace("\x1b[2K\r", "").splitlines()
    assert max(map(len, lines)) < 80
    assert " ".join(" ".join(lines).split()) == (
        f"web {cause} (the old version is still serving; progress deadline in 9m40s)"
    )


@pytest.mark.parametrize(
    ("is_down", "update_state", "is_named"),
    [(True, "updating", True), (False, "updating", False), (True, "", False)],
)
def test_update_that_keeps_a_service_down_names_the_rollback(is_down, update_state, is_named):
    row = Progress(message="port 80 is closed", desired=1, is_down=is_down, update_state=update_state)
    session, clock = MagicMock(is_terminal=False), [0.0]
    display = ProjectProgressDisplay(session, "shop", lambda: clock[0], rollback="shoal rollback")
    named = []
    for clock[0] in (0.0, 9.0, 15.0):
        display.show({"web": Result(row)})
        named.append("shoal rollback" in str(session.print_line.call_args_list))
    assert named == [False, False, is_named]
