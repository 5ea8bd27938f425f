"""What the plane sees of encryption: problems by network at once, and what keeps on being wrong as the node's
trouble.
"""

import asyncio
from collections.abc import Mapping

import msgspec
import pytest
from msgspec.structs import replace

from shoal_common.api.ids import Id
from testkit.assertions import GoldenTable
from tests.unit.worker.data_plane.crypt.peer_pair import key
from worker.data_plane.crypt.driver import EncryptionController, UnavailableDriver, UserspaceDriver
from worker.data_plane.plan.encryption import CryptNode, CryptPlan, CryptReport, EncryptedNetwork

GOLDEN = GoldenTable("data_plane")

NET = EncryptedNetwork(network_id="net1", device="sc-net1", vni=4097, entries={"10.0.1.3": "192.0.2.2"})
ME, PEER = (CryptNode(node_id=f"node{n}", number=n, address=f"192.0.2.{n}") for n in (1, 2))
PLAN = CryptPlan(local_node=ME, port=4790, mtu=1500, peers=(PEER,), networks=(NET,))
KEYS = (key(1), key(2))


class Scripted:
    """A driver that remembers what it was told and answers what a test wants."""

    name = "scripted"

    def __init__(self) -> None:
        self.told: list[CryptPlan] = []
        self.refused: Mapping[Id, str] = {}
        self.unreachable: tuple[Id, ...] = ()
        self.stops = 0
        self.held: tuple[int, ...] = ()

    async def apply(self, plan: CryptPlan, *, recheck: bool = True) -> CryptReport:
        self.told.append(plan)
        self.held = self.held if plan.keys is None else tuple(one.id for one in plan.keys)
        return CryptReport(errors=self.refused, unreachable=self.unreachable, keys=self.held)

    async def wait_for_exit(self) -> None:
        await asyncio.get_running_loop().create_future()

    async def stop(self) -> None:
        self.stops += 1

    async def close(self) -> None:
        return


async def test_a_daemon_that_was_told_no_keys_yet_takes_none_away() -> None:
    driver = Scripted()
    encryption = EncryptionController(driver)
    await encryption.apply(PLAN, None, recheck=True)
    assert driver.told[-1].keys is None
    await encryption.apply(PLAN, KEYS, recheck=False)
    assert driver.told[-1].keys == KEYS
    await encryption.apply(PLAN, (), recheck=False)
    assert driver.told[-1].keys == ()


async def test_the_driver_is_asked_when_something_changed_or_was_wrong_and_at_each_look() -> None:
    driver = Scripted()
    encryption = EncryptionController(driver)
    for _ in range(3):
        await encryption.apply(PLAN, None, recheck=False)
    assert len(driver.told) == 1
    driver.refused = {"net1": "device sc-net1: busy"}
    assert await encryption.apply(replace(PLAN, mtu=1400), None, recheck=False) == driver.refused
    driver.refused = {}
    assert await encryption.apply(replace(PLAN, mtu=1400), None, recheck=False) == {}
    assert len(driver.told) == 3
    await encryption.apply(replace(PLAN, mtu=1400), None, recheck=True)
    assert len(driver.told) == 4


async def test_what_stays_wrong_is_the_nodes_trouble() -> None:
    driver = Scripted()
    encryption = EncryptionController(driver)
    driver.unreachable = ("node2",)
    await encryption.apply(PLAN, None, recheck=True)
    GOLDEN.check("no encryption keys", encryption.problems)
    await encryption.apply(PLAN, KEYS, recheck=True)
    GOLDEN.check("encrypted peer is unreachable", encryption.problems)
    driver.unreachable = ()
    await encryption.apply(PLAN, KEYS, recheck=True)
    assert encryption.problems == ()
    driver.unreachable = ("node2",)
    await encryption.apply(PLAN, KEYS, recheck=True)
    assert encryption.problems == (), "silent for a moment is nothing"


async def test_with_the_last_encrypted_network_what_seals_ends() -> None:
    driver = Scripted()
    encryption = EncryptionController(driver)
    await encryption.apply(PLAN, None, recheck=False)
    await encryption.apply(None, None, recheck=False)
    await encryption.apply(None, None, recheck=False)
    assert driver.stops == 1


async def test_a_host_that_cannot_says_why_for_each_network() -> None:
    driver = UnavailableDriver("/dev/net/tun: No such file or directory (modprobe tun)")
    refused = (await driver.apply(PLAN)).errors
    assert [*refused] == ["net1"]
    assert "/dev/net/tun: No such file or directory (modprobe tun)" in refused["net1"]


class RecordingProcess:
    """Stands in for a helper of this or the previous release, and records the tag of each message."""

    def __init__(self, *, accepts_changes: bool) -> None:
        self.report = msgspec.msgpack.encode(CryptReport(accepts_changes=accepts_changes))
        self.tags: list[str] = []
        self.is_new = self.has_lost_device = False

    async def call_with_retry(self, operation):
        return await operation()

    async def connect(self) -> bool:
        return self.is_new

    async def exchange(self, content: bytes) -> bytes:
        self.tags.append(msgspec.msgpack.decode(content)["type"])
        return b"" if self.tags[-1] == "entries" and not self.has_lost_device else self.report


@pytest.mark.parametrize(
    ("obstacle", "expected"),
    [
        ("", ["entries"]),
        ("previous release", ["plan"]),
        ("is_new", ["plan"]),
        ("new keys", ["plan"]),
        ("has_lost_device", ["entries", "plan"]),
    ],
)
async def test_changed_entries_are_sent_alone_if_the_helper_can_apply_them(tmp_path, obstacle, expected):
    driver = UserspaceDriver(control=tmp_path / "control", namespace=None)
    process = driver._process = RecordingProcess(accepts_changes=obstacle != "previous release")
    await driver.apply(PLAN, recheck=False)
    setattr(process, obstacle, True)
    plan = replace(PLAN, networks=(replace(NET, entries={}),), keys=KEYS if obstacle == "new keys" else None)
    await driver.apply(plan, recheck=False)
    assert process.tags == ["plan", *expected]
