"""`service why` says once what is the same for many tasks and nodes, and all that differs."""

from datetime import UTC, datetime, timedelta
from typing import Any

from shoal.cli.views.explanations import format_service_explanation
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
NODES = ["m1", "m2", *(f"w{number}" for number in range(1, 29))]


def task(name: str, *reasons: str, node: str = "", **members: Any) -> dict[str, Any]:
    shown = {
        "ID": name.ljust(25, "x"),
        "Name": name,
        "State": "pending",
        "DesiredState": "running",
        "Node": node,
        "Reasons": list(reasons),
    }
    return {**shown, **members}


def lines(*tasks: dict[str, Any], nodes: int = 10, **members: Any) -> list[str]:
    answer = {"Name": "web", "RunningTasks": 0, "DesiredTasks": len(tasks), "Tasks": tasks, **members}
    return list(format_service_explanation(answer, max_node_lines=nodes))[1:]


def test_problem_from_status_precedes_an_earlier_crash() -> None:
    remediation = {"Code": "view_requests", "Text": "View them", "Command": "shoal service logs web"}
    problem = {"Title": "web hangs", "Reason": "none completed", "Cure": remediation}
    crash = task("web.1", "failed with exit code 1")
    assert lines(crash, Troubles=[problem], Reasons=["none completed"]) == [
        "  web hangs",
        "    none completed",
        "    View them: shoal service logs web",
        *lines(crash),
    ]
    circular = {**problem, "Cure": {**remediation, "Code": "explain_service"}}
    assert lines(Troubles=[circular]) == ["  web hangs", "    none completed"]


def test_an_image_that_thirty_nodes_lack_is_said_once() -> None:
    rejected = {"State": "rejected", "DesiredState": "ready"}
    tasks = [
        task(f"web.{name.rjust(25, 'a')}", f"rejected: no such image (on node {name})", node=name, **rejected)
        for name in NODES
    ]
    GOLDEN.check("why: image missing on many nodes", lines(*tasks))


def test_a_constraint_that_no_node_meets_is_said_once_for_all_tasks_and_nodes() -> None:
    refusing = [
        {"Hostname": name, "Refused": [f"constraint: node.labels.disk==ssd; {name} has no such label"]}
        for name in NODES
    ]
    tasks = [task(f"web.{slot}", "no suitable node", Nodes=refusing) for slot in (1, 2, 3)]
    GOLDEN.check("why: constraint fails on all nodes", lines(*tasks))
    assert lines(*tasks, nodes=0)[-1].endswith("w28)"), "all names, if somebody asks for them"


def test_what_differs_is_said_each_time() -> None:
    refusing = [
        {"Hostname": "w1", "Refused": ["memory: needs 2 GiB; w1 has 1 GiB free of 4 GiB"]},
        {
            "Hostname": "w11",
            "Refused": [
                "memory: needs 2 GiB; w11 has 1.5 GiB free of 4 GiB",
                "availability: w11 is set to pause",
            ],
        },
    ]
    GOLDEN.check(
        "why: different reasons",
        lines(
            task("web.1", "no suitable node", Nodes=refusing),
            task("web.2", "running on w1, but not ready", node="w1"),
        ),
    )


def test_a_service_that_fits_no_node_names_what_they_lack_and_tasks_left_out_are_counted() -> None:
    refusing = [
        {"Hostname": name, "Refused": [f"constraint: node.labels.zone==b; {name} has no such label"]}
        for name in ("m1", "m2")
    ]
    GOLDEN.check("why: no eligible node", lines(Reasons=["no node can run it"], Nodes=refusing))
    GOLDEN.check("why: omitted tasks", lines(task("web.1", "x"), MoreTasks=50)[-1])


def test_an_old_failure_shows_its_age() -> None:
    ended_at = (datetime.now(UTC) - timedelta(minutes=13, seconds=5)).strftime("%Y-%m-%dT%H:%M:%SZ")
    assert "13 minutes ago" in lines(task("web.1", "no such image", EndedAt=ended_at))[0]
