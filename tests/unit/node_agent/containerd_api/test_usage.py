"""Figures and processes of a task as `docker stats` and `docker top` want them."""

import pytest

from node_agent.containerd_api.usage import UsageSample, parse_net_dev, parse_ps_output, stats_to_json
from shoal_common.api.errors import InvalidArgument

DEVICES = """\
Inter-|   Receive                                                |  Transmit
 face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo colls carrier compressed
    lo:     100       1    0    0    0     0          0         0      100       1    0    0    0     0       0          0
  eth0:    1000      10    1    2    0     0          0         0     2000      20    3    4    0     0       0          0
"""
PS = """\
UID          PID    PPID  C STIME TTY          TIME CMD
root           1       0  0 12:00 ?        00:00:01 /sbin/init
root          77       1  0 12:00 ?        00:00:00 sh -c sleep 5; true
"""


def test_traffic_is_that_of_its_networks() -> None:
    (device, counts), *others = parse_net_dev(DEVICES).items()
    assert (device, counts["rx_bytes"], counts["tx_bytes"], counts["tx_dropped"], others) == (
        "eth0",
        1000,
        2000,
        4,
        [],
    )


def test_only_its_own_processes_are_listed_each_command_in_one_piece() -> None:
    listed = parse_ps_output(PS, {77, 78})
    assert listed["Titles"][-1] == "CMD"
    assert [row[-1] for row in listed["Processes"]] == ["sh -c sleep 5; true"]
    with pytest.raises(InvalidArgument, match="PID"):
        parse_ps_output("CMD\nsh\n", {1})


def test_a_sample_stands_beside_the_one_before() -> None:
    before = UsageSample(sampled_at=1, cpu_time=10, system_cpu_time=100)
    now = UsageSample(
        sampled_at=2, cpu_time=30, system_cpu_time=200, memory=5, threads=2, block_io={"8:0": (1, 2)}
    )
    shown = stats_to_json("c1", "web.1.x", now, before, memory_limit=9)
    used = [shown[name]["cpu_usage"]["total_usage"] for name in ("cpu_stats", "precpu_stats")]
    assert (used, shown["memory_stats"]["usage"], shown["memory_stats"]["limit"]) == ([30, 10], 5, 9)
    assert [(one["op"], one["value"]) for one in shown["blkio_stats"]["io_service_bytes_recursive"]] == [
        ("read", 1),
        ("write", 2),
    ]
    assert stats_to_json("c1", "x", UsageSample(), UsageSample(), memory_limit=9)["memory_stats"] == {}
