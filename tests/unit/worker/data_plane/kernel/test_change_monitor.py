"""Which transactions of others wake us, by what the kernel tells of them; and which interfaces it says are
gone.
"""

import json
import struct
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.netns import enter_new_netns
from worker.data_plane.kernel.change_monitor import ChangeMonitor, CommitReader, parse_removed_links
from worker.data_plane.kernel.return_paths import ReturnPaths
from worker.data_plane.kernel.rulesets import ManagedTable
from worker.data_plane.plan.marks import routing_table_id
from worker.data_plane.plan.vip import VipBackends, build_vip_table, build_vip_translation

NOTICES = json.loads(Path(__file__).with_name("nftables_notices.json").read_text())
"""Packets of Linux 6.18, in the order that they came in, by what was done."""


def packets(kind: str, name: str) -> list[bytes]:
    return [bytes.fromhex(packet) for packet in NOTICES[kind][name]]


@pytest.mark.parametrize("name", NOTICES["may concern us"])
def test_what_may_have_damaged_ours_is_noticed_once_it_is_committed(name: str) -> None:
    *changes, commit = packets("may concern us", name)
    reader = CommitReader()
    assert not any(reader.read(change) for change in changes)
    assert reader.read(commit)
    assert not reader.read(commit), "another one that changed nothing"


@pytest.mark.parametrize("name", NOTICES["passes by"])
def test_what_an_engine_does_for_each_container_wakes_nobody(name: str) -> None:
    reader = CommitReader()
    assert not any(reader.read(packet) for packet in packets("passes by", name))
    assert not reader.read(b"".join(packets("passes by", name))), "in one packet neither"


def test_damage_between_harmless_transactions_is_noticed() -> None:
    harmless, damage = (
        packets("passes by", "a container ends on Docker 28"),
        packets("may concern us", "nft delete table ip shoal"),
    )
    assert CommitReader().read(b"".join((*harmless, *damage, *harmless)))


def run(*command: str) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


@pytest.mark.root
async def test_our_own_transactions_are_known_and_what_others_do_is_not_taken_for_one() -> None:
    """Not by the number of a process: the kernel says the one that counts outside of all containers."""
    with enter_new_netns():
        monitor, held = ChangeMonitor(None), ManagedTable(None, history_size=100)
        with closing(monitor), closing(held):
            for backends in (
                ("10.0.1.2",),
                ("10.0.1.2", "10.0.1.3"),
                ("10.0.1.3", "10.0.1.4"),
            ):  # whole, by the library, by netlink
                held.apply(
                    build_vip_table(
                        {"10.0.1.9": build_vip_translation("10.0.1.9", VipBackends(ready=backends))}
                    ),
                    recheck=False,
                )
                assert held.has_committed(await monitor.wait_changed())
            run("nft", "flush chain ip shoal c_refuse")
            assert not held.has_committed(await monitor.wait_changed())
            held.apply(build_vip_table({}), recheck=True)
            run("nft", "add table ip others")
            assert not held.has_committed(await monitor.wait_changed()), "nor if some of them are ours"
            with closing(Netlink()) as routing:
                run(
                    "ip",
                    "rule",
                    "add",
                    "fwmark",
                    "0x200000/0xfff00000",
                    "lookup",
                    f"{routing_table_id(2)}",
                    "priority",
                    "5348",
                )  # as it was once
                ReturnPaths(routing).apply({2: "10.96.0.2"}, mark_base=20, recheck=True)
                assert await monitor.wait_changed() == frozenset()
                (rule,) = [
                    line for line in run("ip", "-details", "rule").splitlines() if line.startswith("5348:")
                ]
                assert rule.endswith("proto kernel")
                run("ip", "rule", "delete", "priority", "5348")
                assert await monitor.wait_changed() == frozenset(), "to be seen to in any case"


def test_a_damaged_packet_ends_the_reading() -> None:
    for damaged in (b"\1\0\0\0" + b"\0" * 40, b"\x10\0\0\0" + b"\0" * 12, b"\xff"):
        assert not CommitReader().read(damaged)
        assert parse_removed_links(damaged) == []


def test_interfaces_that_go_are_named_and_those_that_come_are_not() -> None:
    def link(kind: int, name: bytes) -> bytes:
        body = b"\0" * 16 + struct.pack("=HH", 5 + len(name), 3) + name + b"\0" * (1 + -(len(name) + 1) % 4)
        return struct.pack("=IHHII", 16 + len(body), kind, 0, 0, 0) + body

    assert parse_removed_links(link(16, b"veth1") + link(17, b"shoal_link") + link(17, b"sv-net1")) == [
        "shoal_link",
        "sv-net1",
    ]


@pytest.mark.root
async def test_ignored_sender_hides_only_its_own_transactions() -> None:
    def build_table(backend: str):
        return build_vip_table({"10.0.1.9": build_vip_translation("10.0.1.9", VipBackends(ready=(backend,)))})

    with enter_new_netns(), closing(ManagedTable(None)) as table:
        table.apply(build_table("10.0.1.2"), recheck=False)
        with closing(ChangeMonitor(None)) as monitor:
            monitor.ignore_sender(table.netlink.port_id)
            table.apply(build_table("10.0.1.3"), recheck=False)
            run("nft", "flush chain ip shoal c_refuse")
            assert await monitor.wait_changed() == {table.ruleset.read_generation()}
