"""A drain is told before it happens: each task, why none takes it, and which services are away meanwhile."""

from shoal.cli.views.drain_preview import format_drain_preview
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
FULL = {"ID": "n2", "Hostname": "w2", "Refused": ["memory: needs 2 GiB; w2 has 1 GiB free of 4 GiB"]}


def task(name: str, outcome: str, **fields: object) -> dict[str, object]:
    return {"Name": name, "Outcome": outcome, "Node": "", "Reason": "", "Nodes": [], **fields}


def test_what_a_drain_moves_keeps_and_takes_away() -> None:
    answer = {
        "Node": "w1",
        "Order": "stop-first",
        "Tasks": [
            task("cache.1", "stays", Reason="no suitable node"),
            task("db.1", "waits", Reason="no suitable node (insufficient resources on 1 node)", Nodes=[FULL]),
            task("logs.n1", "ends"),
            task("web.2", "moves", Node="w2"),
        ],
        "Services": [
            {"Name": "db", "RunningTasks": 1, "LeastTasks": 0, "Away": True},
            {"Name": "web", "RunningTasks": 3, "LeastTasks": 2, "Away": False},
        ],
    }
    GOLDEN.check("drain: preview", list(format_drain_preview(answer)))


def test_an_empty_node_has_nothing_to_move() -> None:
    GOLDEN.check(
        "drain: node without tasks",
        list(format_drain_preview({"Node": "w1", "Order": "stop-first", "Tasks": [], "Services": []})),
    )


def test_every_copy_is_listed_even_without_a_task():
    def copy(name, **fields):
        return {
            "Description": f"volume {name} of app.1",
            "Node": "",
            "Reason": "",
            "IsMovable": False,
        } | fields

    copies = [copy("a", Node="w2"), copy("b", Reason="disk full"), copy("c", IsMovable=True), copy("d")]
    answer = {"Node": "w1", "Order": "stop-first", "Tasks": [], "Services": [], "Copies": copies}
    GOLDEN.check("drain: copies", list(format_drain_preview(answer)))
