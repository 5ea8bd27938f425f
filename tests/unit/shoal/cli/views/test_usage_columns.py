"""What is in use reads like `stats`; a node that has not reported yet has a question mark, not a 0."""

from shoal.cli.commands.services.service_stats import build_task_stats_row
from shoal.cli.views.usage_columns import format_node_usage

GIB = 1 << 30


def amount(cpus: float, memory: int) -> dict[str, int]:
    return {"NanoCPUs": int(cpus * 1e9), "MemoryBytes": memory}


def test_a_nodes_cells_say_how_much_of_how_much() -> None:
    node = {"Total": amount(4, 8 * GIB), "Reserved": amount(1.5, GIB)}
    assert format_node_usage({**node, "InUse": amount(0.426, GIB // 2)}) == {
        "CPUs": "0.43 / 4",
        "CPUsReserved": "1.5",
        "Memory": "512MiB / 8GiB",
        "MemoryReserved": "1GiB",
    }
    assert format_node_usage(node)["CPUs"] == "? / 4"


def test_a_tasks_row_has_what_its_service_is_scaled_by_or_why_not() -> None:
    task = {"NodeID": "n1", "InUse": amount(0.426, GIB // 2)}
    shown = {
        "Name": "web.1",
        "Node": "w1",
        "CPUPerc": "42.60%",
        "Memory": "512MiB",
        "Connections": "",
        "Number": "",
    }
    assert build_task_stats_row(task, "web.1", {"n1": "w1"}) == shown
    assert build_task_stats_row({**task, "Connections": 0, "Number": 0}, "web.1", {"n1": "w1"}) == {
        **shown,
        "Connections": "0",
        "Number": "0",
    }
    assert (
        build_task_stats_row({**task, "Problem": "Connection refused"}, "web.1", {})["Number"]
        == "Connection refused"
    )
