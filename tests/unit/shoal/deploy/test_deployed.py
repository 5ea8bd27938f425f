"""People name the parts of their project as in the file, or as Compose names its containers."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from shoal.cli.commands.projects import project_lifecycle
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import Flags, ParsedArguments
from shoal.deploy.deployed import (
    DeployedProject,
    ProjectTarget,
    ProjectTask,
    check_manager,
    format_slot,
    label_overlapping_tasks,
    select_current_tasks,
)
from shoal.deploy.project.lifecycle import build_restarted_spec, build_started_spec, is_stopped
from shoal.deploy.service_order import plan_stop_order, with_dependencies
from shoal_common.api.stacks.project_data import build_stopped_spec
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
SHOP = DeployedProject("shop", {name: {"Spec": {}} for name in ("web", "web-api", "db")})


@pytest.mark.parametrize(
    ("word", "part"),
    [
        ("web", ProjectTarget("web")),
        ("web-1", ProjectTarget("web", "1")),
        ("web.1", ProjectTarget("web", "1")),
        ("shop-web-1", ProjectTarget("web", "1")),
        ("shop_web.1", ProjectTarget("web", "1")),
        ("web-api", ProjectTarget("web-api")),
        ("web-api-2", ProjectTarget("web-api", "2")),
        ("db-node-3", ProjectTarget("db", "node-3")),
    ],
)
def test_all_usual_names_are_known(word: str, part: ProjectTarget) -> None:
    assert SHOP.resolve_target(word) == part


def test_an_unknown_name_is_answered_with_the_known_ones() -> None:
    with pytest.raises(CliError, match=r"wep.* web, web-api, db"):
        SHOP.resolve_target("wep")
    with pytest.raises(CliError, match=r"shop .*shoal up"):
        DeployedProject("shop", {}).resolve_target("web")


WEB = {"ID": "s", "Spec": {"Mode": {"Replicated": {}}}}


def test_the_newest_task_stands_for_its_slot() -> None:
    old = {"ServiceID": "s", "Slot": 1, "CreatedAt": "2026-01-01"}
    new = {**old, "CreatedAt": "2026-01-02"}
    other = {"ServiceID": "s", "NodeID": "n1", "CreatedAt": "2026-01-01"}
    assert select_current_tasks([new, old, other], [WEB]) == [new, other]


def test_the_tasks_of_a_job_have_numbers_wherever_they_ran() -> None:
    job = {"ID": "s", "Spec": {"Mode": {"ReplicatedJob": {}}}}
    first = {"ServiceID": "s", "NodeID": "n1", "CreatedAt": "2026-01-01"}
    again = {"ServiceID": "s", "NodeID": "n2", "CreatedAt": "2026-01-02"}
    second = {**again, "Slot": 1}
    assert select_current_tasks([first, again, second], [job]) == [again, second]
    assert [format_slot(job, task) for task in (again, second)] == ["1", "2"]
    assert format_slot(WEB, first) == ""


def test_a_task_that_outlived_its_replacement_stands_for_the_slot() -> None:
    def task(created: str, state: str, desired: str) -> dict[str, Any]:
        status = {"State": state}
        return {"ServiceID": "s", "Slot": 1, "CreatedAt": created, "Status": status, "DesiredState": desired}

    survivor = task("2026-01-01", "running", "running")
    assert select_current_tasks([survivor, task("2026-01-02", "shutdown", "shutdown")], [WEB]) == [survivor]

    waiting = task("2026-01-02", "pending", "running")
    assert select_current_tasks([survivor, waiting], [WEB]) == [waiting]

    replaced = task("2026-01-01", "running", "shutdown")
    failed = task("2026-01-02", "failed", "shutdown")
    assert select_current_tasks([replaced, failed], [WEB]) == [failed]


def test_running_predecessor_is_selected_and_labeled_until_it_is_shut_down() -> None:
    def task(name: str, slot: int, *, ready: bool, desired: str = "running") -> dict[str, Any]:
        status = {"State": "running", "ContainerStatus": {"ContainerID": name}}
        fields = {"ID": name, "ServiceID": "s", "Slot": slot, "CreatedAt": name, "Status": status}
        return {**fields, "DesiredState": desired, "Shoal": {"Ready": ready}}

    old, new = task("a", 1, ready=True), task("b", 1, ready=False)
    draining, alone = task("c", 2, ready=True, desired="shutdown"), task("d", 2, ready=True)
    selected = select_current_tasks([new, old, alone, draining], [WEB], with_predecessors=True)
    assert sorted(selected, key=lambda task: task["Slot"]) == [old, new, alone]
    tasks = [ProjectTask("web", str(task["Slot"]), task) for task in selected]
    assert label_overlapping_tasks(tasks) == {"a": "serving", "b": "not ready"}


@pytest.mark.parametrize("mode", [{"Replicated": {"Replicas": 3}}, {"Global": {}}])
def test_a_stopped_service_starts_as_it_was(mode: dict[str, Any]) -> None:
    template = {"Placement": {"Constraints": ["node.role==worker"]}}
    spec = {"Name": "shop_web", "Labels": {"a": "b"}, "Mode": mode, "TaskTemplate": template}
    after = build_stopped_spec(spec)
    assert is_stopped({"Spec": after})
    assert after != spec
    assert build_stopped_spec(after) == after
    assert build_started_spec(after) == spec
    assert build_started_spec(spec) == spec
    assert build_restarted_spec(after)["Mode"] == mode


def test_start_takes_along_what_a_service_depends_on() -> None:
    def after(*names: str) -> dict[str, Any]:
        return {"Spec": {}, "Shoal": {"DependsOn": [{"Service": f"shop_{name}"} for name in names]}}

    services = {
        "api": after("db", "mq", "gone"),
        "db": after(),
        "mail": after(),
        "mq": after("api"),
        "web": after("api"),
    }
    shop = DeployedProject("shop", services)
    assert [*with_dependencies(shop, {"web": services["web"]})] == ["db", "mq", "api", "web"]
    assert [*with_dependencies(shop, {"db": services["db"]})] == ["db"]


def test_dependents_stop_before_their_dependencies() -> None:
    edges = {"db": [], "api": ["db", "removed"], "web": ["api"], "backup": ["db"], "mail": []}
    services = {
        name: {"Shoal": {"DependsOn": [{"Service": f"shop_{other}"} for other in others]}}
        for name, others in edges.items()
    }
    shop = DeployedProject("shop", services)
    assert plan_stop_order(shop, edges) == [["web", "backup", "mail"], ["api"], ["db"]]
    assert plan_stop_order(shop, ["db", "web"]) == [["web"], ["db"]]


def test_a_manager_that_cannot_work_is_not_taken_for_a_worker() -> None:
    session: Any = MagicMock(
        swarm_info={"NodeID": "n1", "LocalNodeState": "error", "ControlAvailable": False}
    )
    session.client.get.side_effect = ApiError(503, "This manager cannot start: its Raft storage is damaged")
    with pytest.raises(ApiError, match="its Raft storage is damaged"):
        check_manager(session)
    session.swarm_info = {"NodeID": "n1", "LocalNodeState": "active", "ControlAvailable": False}
    with GOLDEN.raises(CliError, "project: node is a worker"):
        check_manager(session)


class Daemon:
    """The manager n1. The node n3 is down."""

    def __init__(self) -> None:
        self.posted: list[str] = []

    def head(self, _: str) -> dict[str, str]:
        return {"shoal-feature-level": "11"}

    def post(self, path: str, **_: object) -> None:
        if path.startswith("/containers/c3"):
            raise ApiError(503, "node w3 is down")
        self.posted.append(path)


def test_kill_reaches_all_nodes_that_answer_and_names_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    tasks = [ProjectTask("web", number, running(f"n{number}", f"c{number}")) for number in ("1", "3", "2")]
    monkeypatch.setattr(project_lifecycle, "fetch_selected_project", lambda *_: SHOP)
    monkeypatch.setattr(project_lifecycle, "fetch_project_tasks", lambda *_, **__: tasks)
    daemon = Daemon()
    session: Any = SimpleNamespace(client=daemon, print_line=lambda _: None, swarm_info={"NodeID": "n1"})
    with pytest.raises(CliError, match=r"^shop-web-3: .*node w3 is down$"):
        project_lifecycle.kill.handler(session, ParsedArguments(Flags({"project-name": "shop"}), ("web",)))
    assert daemon.posted == ["/containers/c1/kill", "/containers/c2/kill"]


def running(node: str, container: str) -> dict[str, Any]:
    status = {"State": "running", "ContainerStatus": {"ContainerID": container}}
    return {"NodeID": node, "DesiredState": "running", "Status": status}
