"""People read once why a service does not run, and the next `up` tries again."""

from typing import Any

import pytest

from shoal.cli.project.failures import Failure, extract_failure
from shoal.cli.services.convergence import format_service_problems
from shoal.deploy.deployed import ProjectTask
from shoal.deploy.planner.exited_services import has_exited, needs_restart


def explained(state: str, *reasons: str, nodes: tuple[dict[str, Any], ...] = ()) -> dict[str, Any]:
    """Return the daemon's explanation of a service with one task."""
    task = {"ID": "t1", "Name": "shop_web.1", "State": state, "Reasons": [*reasons], "Nodes": [*nodes]}
    return {"Name": "shop_web", "Reasons": [], "Tasks": [task]}


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (
            explained(
                "failed", "failed with exit code 3", "not started again: the restart condition is none"
            ),
            "failed with exit code 3",
        ),
        (
            explained(
                "failed",
                "failed: starting container failed: failed to create task for container: "
                "failed to create shim task: OCI runtime create failed: "
                'runc create failed: unable to start container process: exec: "serve": not found: unknown',
            ),
            'cannot start: exec: "serve": not found',
        ),
        (
            explained("rejected", "rejected: No such image: x (on node n1)"),
            "rejected: No such image: x (on node n1)",
        ),
        (explained("starting", "starting on n1: it is running once its health check passes"), None),
    ],
)
def test_only_the_first_reason_counts(answer: dict[str, Any], reason: str | None) -> None:
    assert extract_failure(answer) == Failure(reason or answer["Tasks"][0]["Reasons"][0], "t1")


def test_a_task_without_a_node_has_the_reasons_of_the_nodes() -> None:
    nodes = tuple({"Hostname": name, "Refused": [f"{name} has no disk"]} for name in ("n1", "n2"))
    answer = explained("pending", "no suitable node", nodes=nodes)
    assert extract_failure(answer) == Failure("no eligible node: n1 has no disk (same for n2)")

    cure = "to go on elsewhere: shoal volume move a n3"
    answer = explained("pending", "no suitable node", cure, nodes=nodes)
    assert extract_failure(answer) == Failure(f"no eligible node: n1 has no disk (same for n2); {cure}")


def test_what_keeps_a_running_service_from_its_work_is_said() -> None:
    def trouble(of: str, kind: str = "service") -> dict[str, Any]:
        cure = {"Text": "Find that program", "Command": "ss -ltnp"}
        return {
            "Kind": kind,
            "IDs": [of],
            "Title": f"Port 80 of {of} is taken",
            "Reason": "by a",
            "Cure": cure,
        }

    status = {"Troubles": [trouble("s1"), trouble("s2"), trouble("s1", "node")]}
    assert [*format_service_problems({"s1"}, status)] == [
        "Port 80 of s1 is taken: by a. Find that program: ss -ltnp"
    ]
    notes = [trouble("s1") | {"Code": code} for code in ("port_not_listening", "ipv4_only")]
    assert len([*format_service_problems({"s1"}, {"Notes": notes})]) == 1


def task(state: str, desired: str) -> ProjectTask:
    return ProjectTask("web", "1", {"Status": {"State": state}, "DesiredState": desired})


WEB: dict[str, Any] = {"Spec": {"Mode": {"Replicated": {}}}}
JOB: dict[str, Any] = {"Spec": {"Mode": {"ReplicatedJob": {}}}}


def test_what_has_ended_for_good_starts_again() -> None:
    assert needs_restart(WEB, [task("failed", "shutdown")])
    assert needs_restart(WEB, [task("complete", "shutdown")])
    assert needs_restart(JOB, [task("failed", "shutdown")])
    assert needs_restart({**WEB, "UpdateStatus": {"State": "paused"}}, [task("running", "running")])


def test_what_goes_on_by_itself_is_left_alone() -> None:
    assert not needs_restart(WEB, [task("failed", "running")]), "the managers are about to replace it"
    assert not needs_restart(WEB, [task("pending", "running")])
    assert not needs_restart(WEB, [task("shutdown", "shutdown")]), (
        "drained; its successor waits for a dependency"
    )
    assert not needs_restart(JOB, [task("complete", "complete")])
    assert not needs_restart({**JOB, "Shoal": {"Runs": {}}}, [task("failed", "shutdown")])
    canaries = {"UpdateStatus": {"State": "paused"}, "Shoal": {"Canaries": {"Tried": True}}}
    assert not needs_restart({**WEB, **canaries}, [])


def test_rm_takes_services_whose_containers_have_all_exited_for_good() -> None:
    def service(condition: str, mode: str = "Replicated") -> dict[str, Any]:
        return {"Spec": {"Mode": {mode: {}}, "TaskTemplate": {"RestartPolicy": {"Condition": condition}}}}

    failed, complete = task("failed", "shutdown"), task("complete", "shutdown")
    assert has_exited(service("none"), [failed, complete])
    assert has_exited(service("on-failure"), [complete])
    assert not has_exited(service("on-failure"), [failed])
    assert not has_exited(service("any"), [failed])
    assert not has_exited(service("none"), [failed, task("running", "running")])
    assert not has_exited(service("none"), [task("shutdown", "shutdown")])
    assert not has_exited(service("none"), [])
    assert not has_exited(service("none", "ReplicatedJob"), [complete])
