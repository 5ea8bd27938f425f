"""Who asks, and what the answer is."""

from collections import Counter
from ipaddress import IPv6Address
from itertools import product
from pathlib import Path
from random import Random
from socket import AF_INET6, inet_ntop

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from worker.data_plane.dns import wire
from worker.data_plane.dns.forward import HostNameservers
from worker.data_plane.dns.resolver import Answer, Defer, Forward, ForwardToEngine, Resolver
from worker.data_plane.dns.zone_update import ZoneUpdate, apply_zone_update, diff_zones
from worker.data_plane.plan.zone import (
    DnsClient,
    EngineResolver,
    NameTargets,
    NetworkZone,
    ServiceNames,
    Zone,
)

SHOP = NetworkZone(
    network_id="shop",
    name="shop_default",
    subnet="10.0.1.0/24",
    gateway="10.0.1.1",
    services={
        "web": ServiceNames(
            names={
                "web": NameTargets(vips=("10.0.1.100",), tasks=("10.0.1.2", "10.0.1.3")),
                "tasks.web": NameTargets(tasks=("10.0.1.2", "10.0.1.3")),
                "both": NameTargets(vips=("10.0.1.100",)),
            },
            ptr_records={"10.0.1.2": "web.1.abc"},
        ),
        "idle": ServiceNames(names={"idle": NameTargets(), "both": NameTargets(vips=("10.0.1.101",))}),
    },
)
BACK = NetworkZone(
    network_id="back",
    name="back",
    subnet="10.0.2.0/24",
    gateway="10.0.2.1",
    services={"db": ServiceNames(names={"db": NameTargets(vips=("10.0.2.100",))})},
)
RESOLVER = EngineResolver(pid=7, namespace=4026531840)
CALLERS = (
    DnsClient(addresses=("10.0.1.10",), networks=("shop",)),
    DnsClient(addresses=("10.0.1.11", "10.0.2.11"), networks=("shop", "back"), upstreams=("9.9.9.9",)),
    DnsClient(addresses=("10.0.1.12",), networks=("shop",), is_pending=True),
    DnsClient(addresses=("10.0.2.13",), networks=("back",), has_egress=False),
    DnsClient(addresses=("10.0.2.14",), networks=("back",), has_egress=False, resolver=RESOLVER),
)
ZONE = Zone(networks={"shop": SHOP, "back": BACK}, clients=CALLERS)


def decide(
    name: str, source: str = "10.0.1.10", kind: int = wire.A, gateway: str = "10.0.1.1", zone: Zone = ZONE
) -> object:
    asked = wire.encode_name(name)
    query = wire.Query(id=1, flags=0x100, name=asked, qtype=kind, question=asked + bytes((0, kind, 0, 1)))
    return Resolver(zone).resolve(query, source, gateway, Random(1))


def addresses(decision: object) -> set[str]:
    assert isinstance(decision, Answer)
    return {".".join(str(byte) for byte in record[-4:]) for record in decision.records}


def test_a_service_is_its_vip_and_its_tasks_are_themselves() -> None:
    assert addresses(decide("web")) == {"10.0.1.100"}
    assert addresses(decide("web.shop_default")) == {"10.0.1.100"}
    assert addresses(decide("tasks.web")) == {"10.0.1.2", "10.0.1.3"}


def test_services_that_share_an_alias_share_the_answer() -> None:
    assert addresses(decide("both")) == {"10.0.1.100", "10.0.1.101"}


def test_a_caller_sees_the_networks_that_it_is_on_by_any_of_its_addresses() -> None:
    assert isinstance(decide("db"), Forward)
    assert addresses(decide("db", "10.0.1.11")) == {"10.0.2.100"}
    assert addresses(decide("web", "10.0.2.11", gateway="10.0.2.1")) == {"10.0.1.100"}


def test_what_is_not_ours_is_asked_of_the_engines_resolver_in_a_container_that_has_names_from_it() -> None:
    assert addresses(decide("db", "10.0.2.14")) == {"10.0.2.100"}
    assert decide("cache", "10.0.2.14") == ForwardToEngine(resolver=RESOLVER), (
        "whether its network leads out or not"
    )


def test_a_held_caller_waits_for_vips_and_for_nothing_else() -> None:
    assert decide("web", "10.0.1.12") == Defer()
    assert decide("web", "10.0.1.12", wire.AAAA) == Defer()
    assert addresses(decide("tasks.web", "10.0.1.12")) == {"10.0.1.2", "10.0.1.3"}


def test_nothing_is_denied_on_a_network_whose_services_are_not_known_yet() -> None:
    asked = wire.encode_name("web")
    query = wire.Query(id=1, flags=0, name=asked, qtype=wire.A, question=asked + b"\0\1\0\1")
    untold = Zone(
        networks={"shop": NetworkZone(network_id="shop", name="shop_default", is_synced=False)},
        clients=CALLERS[:1],
    )
    assert Resolver(untold).resolve(query, "10.0.1.10", "10.0.1.1", Random(1)) == Defer()


def test_a_stranger_on_a_network_of_ours_gets_tasks_because_its_vips_are_not_ours_to_program() -> None:
    assert addresses(decide("web", "10.0.1.77")) == {"10.0.1.2", "10.0.1.3"}


def test_nobody_else_is_answered_whatever_is_asked() -> None:
    """A container on another bridge, a neighbour with a route to the gateway, the host itself."""
    for name in ("web", "example.org", "2.1.0.10.in-addr.arpa"):
        for source, gateway in (
            ("172.17.0.2", "10.0.1.1"),
            ("192.0.2.7", "10.0.1.1"),
            ("10.0.1.77", "10.0.9.1"),
        ):
            assert decide(name, source, gateway=gateway) == Answer(code=wire.REFUSED)


def test_a_task_finds_its_own_stacks_services_before_those_of_others_by_the_same_name() -> None:
    """With any names of the networks, and on each network that knows the name."""
    db = {
        stack: NameTargets(vips=(f"10.0.1.{place}",), tasks=(f"10.0.1.{place}0",))
        for place, stack in enumerate(("one", "two"), 5)
    }
    dns_names = {
        f"{stack}_db": ServiceNames(
            names={"db": name, "tasks.db": NameTargets(tasks=name.tasks), f"{stack}_db": name}, stack=stack
        )
        for stack, name in db.items()
    }
    shared = msgspec.structs.replace(SHOP, services={**dns_names, "web": SHOP.services["web"]})
    callers = {"10.0.1.50": "one", "10.0.1.60": "two", "10.0.1.70": "three", "10.0.1.80": ""}
    zone = Zone(
        networks={"shop": shared, "back": BACK},
        clients=tuple(
            DnsClient(addresses=(address,), networks=("back", "shop"), stack=stack)
            for address, stack in callers.items()
        ),
    )
    both = {"10.0.1.5", "10.0.1.6"}
    assert {source: addresses(decide("db.shop_default", source, zone=zone)) for source in callers} == dict(
        zip(callers, ({"10.0.1.5"}, {"10.0.1.6"}, both, both), strict=True)
    )
    assert addresses(decide("db", "10.0.1.50", zone=zone)) == {"10.0.1.5"}
    assert addresses(decide("db", "10.0.1.70", zone=zone)) == {"10.0.2.100"}, (
        "without one of its own: by its first network"
    )
    assert addresses(decide("tasks.db", "10.0.1.60", zone=zone)) == {"10.0.1.60"}
    assert addresses(decide("two_db", "10.0.1.50", zone=zone)) == {"10.0.1.6"}, "others by their whole name"
    untold = Zone(
        networks={**zone.networks, "back": msgspec.structs.replace(BACK, is_synced=False)},
        clients=zone.clients,
    )
    assert decide("db", "10.0.1.70", zone=untold) == Defer(), "its own may be there"


def test_another_kind_of_record_of_a_name_of_ours_is_an_empty_answer_not_a_denial() -> None:
    assert decide("web", kind=wire.AAAA) == Answer()
    assert decide("idle") == Answer()


def test_unknown_names_are_asked_of_the_callers_servers_unless_it_cannot_get_out() -> None:
    assert decide("example.org") == Forward()
    assert decide("example.org", "10.0.1.11") == Forward(upstreams=("9.9.9.9",))
    assert decide("example.org", "10.0.2.13") == Answer(code=wire.NXDOMAIN)


def test_addresses_of_our_networks_have_our_names_or_none() -> None:
    found = decide("2.1.0.10.in-addr.arpa", kind=wire.PTR)
    assert isinstance(found, Answer)
    assert found.records[0].endswith(wire.encode_name("web.1.abc.shop_default"))
    assert decide("9.1.0.10.in-addr.arpa", kind=wire.PTR) == Answer(code=wire.NXDOMAIN)
    assert decide("8.8.8.8.in-addr.arpa", kind=wire.PTR) == Forward()


def test_every_task_comes_first_about_as_often_as_the_others() -> None:
    asked = wire.encode_name("tasks.web")
    query = wire.Query(id=1, flags=0, name=asked, qtype=wire.A, question=asked + b"\0\1\0\1")
    rng, directory = Random(7), Resolver(ZONE)
    firsts = Counter(directory.resolve(query, "10.0.1.10", "10.0.1.1", rng).records[0] for _ in range(1000))  # type: ignore[union-attr]
    assert len(firsts) == 2
    assert min(firsts.values()) > 400


def test_a_network_that_did_not_change_is_not_indexed_again() -> None:
    before = Resolver(ZONE)
    changed = Zone(
        networks={"shop": SHOP, "back": NetworkZone(network_id="back", name="other")}, clients=CALLERS
    )
    later = Resolver(changed, before)
    assert later.networks["shop"] is before.networks["shop"]
    assert later.networks["back"] is not before.networks["back"]


# -- what the daemon tells -----------------------------------------------------------------------------------
KEYS = st.sampled_from(["a", "b", "c"])
NAMES = st.dictionaries(
    KEYS, st.sampled_from([NameTargets(), NameTargets(vips=("10.0.0.1",)), NameTargets(tasks=("10.0.0.2",))])
)
SERVICES = st.dictionaries(
    st.sampled_from("xyz"), st.builds(ServiceNames, names=NAMES, stack=st.sampled_from(["", "shop"]))
)
NETWORKS = st.dictionaries(
    KEYS,
    st.builds(
        NetworkZone,
        network_id=st.just(""),
        name=st.sampled_from(["x", "y"]),
        is_synced=st.booleans(),
        services=SERVICES,
    ),
).map(lambda zones: {key: msgspec.structs.replace(zone, network_id=key) for key, zone in zones.items()})
ZONES = st.builds(Zone, networks=NETWORKS, clients=st.sampled_from([(), CALLERS[:1], CALLERS]))


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.none() | ZONES, ZONES)
def test_a_step_leads_from_any_zone_to_any_other(before: Zone | None, wanted: Zone) -> None:
    feed = diff_zones(before, wanted)
    held = before or Zone()
    assert (held if feed is None else apply_zone_update(held, feed)) == wanted


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.lists(SERVICES, min_size=2, max_size=5))
def test_an_index_that_was_changed_step_by_step_is_the_one_that_is_made_at_once(
    steps: list[dict[str, ServiceNames]],
) -> None:
    """Each service's addresses are its own."""
    own = [
        {
            key: msgspec.structs.replace(
                dns_names, ptr_records={f"10.0.9.{ord(key)}": name for name in dns_names.names}
            )
            for key, dns_names in step.items()
        }
        for step in steps
    ]
    directory = None
    for services in own:
        directory = Resolver(
            Zone(networks={"n": msgspec.structs.replace(BACK, services=services)}), directory
        )
    assert directory is not None
    grown, fresh = (
        directory.networks["n"],
        Resolver(Zone(networks={"n": msgspec.structs.replace(BACK, services=own[-1])})).networks["n"],
    )
    for name, stack in product("abc", ("", "shop")):
        one, other = grown.find(wire.encode_name(name), stack), fresh.find(wire.encode_name(name), stack)
        assert (one is None) == (other is None)
        if one is not None and other is not None:
            assert (Counter(one.vips), Counter(one.tasks)) == (Counter(other.vips), Counter(other.tasks))
    for key in "xyz":
        assert grown.find_ptr_record(f"10.0.9.{ord(key)}") == fresh.find_ptr_record(f"10.0.9.{ord(key)}")


def test_a_complete_feed_forgets_what_it_does_not_name() -> None:
    assert apply_zone_update(ZONE, ZoneUpdate(complete=True)) == Zone()


def test_the_hosts_servers_are_found_beside_a_comment_in_another_encoding(tmp_path: Path) -> None:
    """Tasks had no names of the world then."""
    file = tmp_path / "resolv.conf"
    file.write_bytes("# für das Büro\nnameserver 192.0.2.1\n".encode("latin-1"))
    assert HostNameservers(file).get() == ("192.0.2.1",)


def test_only_names_on_a_network_with_ipv6_have_such_addresses() -> None:
    both = replace(ZONE, networks={"shop": replace(SHOP, ipv6_subnet="fd00:1::/64"), "back": BACK})

    def ipv6(name: str, source: str = "10.0.1.10") -> set[str]:
        found = decide(name, source, kind=wire.AAAA, zone=both)
        assert isinstance(found, Answer)
        return {inet_ntop(AF_INET6, record[-16:]) for record in found.records}

    assert ipv6("web") == {"fd00:1::a00:164"}
    assert ipv6("tasks.web") == {"fd00:1::a00:102", "fd00:1::a00:103"}
    assert ipv6("both") == {"fd00:1::a00:164", "fd00:1::a00:165"}
    assert ipv6("db", "10.0.1.11") == set()
    assert addresses(decide("web", zone=both)) == {"10.0.1.100"}


def test_ipv6_addresses_of_our_networks_have_our_names_or_none() -> None:
    both = replace(ZONE, networks={"shop": replace(SHOP, ipv6_subnet="fd00:1::/64")})

    def pointer(address: str) -> object:
        return decide(IPv6Address(address).reverse_pointer, kind=wire.PTR, zone=both)

    assert pointer("fd00:1::a00:102") == decide("2.1.0.10.in-addr.arpa", kind=wire.PTR)
    assert pointer("fd00:1::a00:109") == Answer(code=wire.NXDOMAIN)
    assert pointer("2001:db8::a00:102") == Forward()
