"""Which networks get an IPv6 subnet, and which one."""

from ipaddress import IPv6Network

from manager.allocator.ipv6 import derive_ula_subnet, find_ipv6_blocker
from manager.allocator.plan import plan
from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Change, ChangeSet, Put
from shoal_common.api.objects import Network
from shoal_common.api.specs import IPAM, IPAMConfig, NetworkSpec
from testkit.snapshots import new_cluster
from tests.unit.manager.assertions import assert_wording


def put(*changes: Change) -> Snapshot:
    cluster = Put(object=new_cluster())
    snapshot, refusal = apply_change_set(EMPTY_SNAPSHOT, 1, ChangeSet(at=1, changes=(cluster, *changes)))
    assert refusal is None
    return snapshot


def wanted(name: str = "front", subnet: str = "") -> NetworkSpec:
    ipam = IPAM(config=(IPAMConfig(subnet=subnet),)) if subnet else None
    return NetworkSpec(name=name, enable_ipv6=True, ipam=ipam)


def test_ipv6_network_gets_the_requested_subnet_or_one_from_the_cluster_prefix() -> None:
    specs = [NetworkSpec(name="plain"), wanted("own", "2001:db8:5::/64"), wanted("one"), wanted("two")]
    snapshot = put(*(Put(object=Network(id=spec.name, spec=spec)) for spec in specs))
    found = {
        change.object.id: change.object.ipv6_subnet
        for change in plan(snapshot).changes
        if isinstance(change, Put) and isinstance(change.object, Network)
    }
    assert (found["plain"], found["own"]) == ("", "2001:db8:5::/64")
    one, two = IPv6Network(found["one"]), IPv6Network(found["two"])
    assert one != two
    assert one.supernet(new_prefix=48) == two.supernet(new_prefix=48)


def test_the_range_is_private_and_differs_between_swarms() -> None:
    one, other = IPv6Network(derive_ula_subnet("a", 4097)), IPv6Network(derive_ula_subnet("b", 4097))
    assert one.subnet_of(IPv6Network("fd00::/8"))
    assert one.supernet(new_prefix=48) != other.supernet(new_prefix=48)


def test_ipv6_is_blocked_by_an_overlapping_subnet() -> None:
    assert find_ipv6_blocker(put(), wanted()) == ""
    there = Network(id="a", spec=wanted("a"), subnet="10.0.1.0/24", ipv6_subnet="fd00:7::/64")
    assert_wording(
        "allocation",
        "ipv6, subnet overlaps",
        find_ipv6_blocker(put(Put(object=there)), wanted(subnet="fd00:7::/48")),
    )
