"""Applying changes one at a time has the same meaning as the full computation, after any history."""

from random import Random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from testkit.data_plane.plane_histories import GATEWAYS, NODE_ID, generate_history
from testkit.data_plane.plane_oracle import compute_plan, describe, list_planned_elements
from tests.soak import seeds
from worker.data_plane.dns import wire
from worker.data_plane.dns.resolver import Answer, Resolver
from worker.data_plane.dns.zone_update import ZoneUpdate, apply_zone_update, diff_zones
from worker.data_plane.kernel.rulesets import find_removed_backends
from worker.data_plane.plan.desired import EMPTY_KERNEL_PLAN, build_kernel_plan
from worker.data_plane.plan.dns_names import build_zone
from worker.data_plane.plan.full_check import list_differences
from worker.data_plane.plan.published_ports import PortConflicts
from worker.data_plane.plan.service_changes import diff_services
from worker.data_plane.plan.service_state import ServiceTracker
from worker.data_plane.plan.shards import ShardedMap, diff_keys, diff_maps
from worker.data_plane.plan.tables import render_update
from worker.data_plane.plan.zone import DnsClient, Zone

SEEDS = pytest.mark.parametrize("seed", seeds(60, quick=2))
STEPS = 40
RNG = Random(0)
CLIENT = DnsClient(addresses=("10.1.9.9",), networks=tuple(GATEWAYS), stack="shop")


@pytest.mark.slow
@SEEDS
def test_incremental_plan_matches_full_computation(seed):
    tracker, plan = ServiceTracker(), EMPTY_KERNEL_PLAN
    for step, state in enumerate(generate_history(seed, STEPS)):
        options = {
            "ipv6_relayed_ports": (frozenset(), frozenset({("tcp", "", 8000)}), None)[
                (seed + step // 15) % 3
            ],
            "conflicts": PortConflicts(in_use={("tcp", "", 8001): "nginx"} if step // 9 % 2 else {}),
        }
        services, previous = tracker.update(state, state.view.peers[NODE_ID]), plan
        plan = build_kernel_plan(
            state, services, node_id=NODE_ID, underlay_mtu=1500, previous=previous, **options
        )
        full = compute_plan(state, NODE_ID, **options)
        assert list_differences(plan, full) == []
        assert (services.published, services.outlines) == (full.services.published, full.services.outlines)
        for field in ("tunnels", "served_ports", "node", "replica_addresses"):
            assert getattr(plan, field) == getattr(full, field)
        check_table(previous.node_table, plan.node_table, full.node_table)
        assert plan.sandboxes.keys() == full.sandboxes.keys()
        for task_id in {id(rules): task_id for task_id, rules in plan.sandboxes.items()}.values():
            old, new = previous.sandboxes.get(task_id), plan.sandboxes[task_id]
            check_table(old and old.table, new.table, full.sandboxes[task_id].table)
            if old is not None and len(old.networks) == len(new.networks):
                added = {(vip, vip) for vip in list_vips(new) - list_vips(old)}
                removed = find_removed_backends(old.translations, new.translations)
                assert removed == list_backends(old) - list_backends(new) | added


def check_table(before, after, full):
    """Check the table's meaning, and that the update leads the kernel from `before` to it."""
    assert len(after.families) == len(full.families)
    for index, (table, expected) in enumerate(zip(after.families, full.families, strict=True)):
        elements = list_planned_elements(table)
        assert describe(elements) == describe(list_planned_elements(expected))
        for name in table.chains.keys() | expected.chains.keys():
            # Spare draw chains depend on history.
            assert name.startswith("r_") or table.chains[name] == expected.chains[name]
        if before is None or index >= len(before.families):
            continue
        old, new = (msgspec.structs.replace(one, ipv6=None) for one in (before.families[index], table))
        if "delete table" not in (text := render_update(old, new)):
            assert play(text, list_planned_elements(old)) == elements


def play(text, elements):
    """Apply a transaction's changes to sets as the kernel does, which rejects a missing or duplicate key."""
    for line in text.splitlines():
        verb, kind, _, _, name, *rest = line.split(" ", 5)
        if kind in ("set", "map") and verb == "add":
            elements[name] = {}
        elif kind in ("set", "map"):
            del elements[name]
        for element in rest[0].strip("{ }").split(", ") if kind == "element" else ():
            key, _, value = element.partition(" : ")
            if verb == "delete":
                del elements[name][key]
            else:
                assert key not in elements[name]
                elements[name][key] = value
    return elements


def list_vips(rules):
    return {vip for by_vip in rules.translations for vip in by_vip}


def list_backends(rules):
    return {
        (vip, address)
        for by_vip in rules.translations
        for vip in by_vip
        for address in by_vip[vip].backends.ready
    }


@pytest.mark.slow
@SEEDS
def test_incremental_dns_matches_full_computation(seed):
    tracker, sent, received, resolver, names = ServiceTracker(), None, Zone(), Resolver(Zone()), set()
    for state in generate_history(seed, STEPS):
        zone, full = (
            msgspec.structs.replace(
                build_zone(
                    state, one.update(state, state.view.peers[NODE_ID]), gateways=GATEWAYS, programmed=()
                ),
                clients=(CLIENT,),
            )
            for one in (tracker, ServiceTracker())
        )
        assert zone == full
        if (update := diff_zones(sent, zone)) is not None:
            decoded = msgspec.msgpack.decode(msgspec.msgpack.encode(update), type=ZoneUpdate)
            received = apply_zone_update(received, decoded)
        sent, resolver, fresh = zone, Resolver(received, resolver), Resolver(full)
        for entry in (entry for network in zone.networks.values() for entry in network.services.values()):
            names.update((name, wire.A) for name in entry.names)
            reverse = (".".join(address.split(".")[::-1]) for address in entry.ptr_records)
            names.update((f"{name}.in-addr.arpa", wire.PTR) for name in reverse)
        # Ask for the shared names every time, so that a stale cached answer would show.
        shared = [item for item in names if item[0].startswith(("web-", "tasks.", "db", "host-"))]
        for name, kind in (*shared, *RNG.sample(sorted(names), min(len(names), 30))):
            assert resolve(resolver, name, kind) == resolve(fresh, name, kind), name


def resolve(resolver, name, kind):
    query = wire.Query(id=1, flags=0, name=wire.encode_name(name), qtype=kind, question=b"")
    decision = resolver.resolve(query, CLIENT.addresses[0], "", RNG)
    return (decision.code, sorted(decision.records)) if isinstance(decision, Answer) else decision


@pytest.mark.parametrize("seed", range(5))
def test_service_changes_lead_from_one_view_to_the_next(seed):
    before = {}
    for state in generate_history(seed, STEPS):
        # The order of the backends affects only the speed.
        after = {
            key: msgspec.structs.replace(service, backends=service.backends[:: -1 if seed % 2 else 1])
            for key, service in state.view.services.items()
        }
        changes = diff_services(before, after)
        for key, service in after.items():
            old = {backend.task_id: backend for backend in before[key].backends} if key in before else {}
            new = {backend.task_id: backend for backend in service.backends}
            change = changes[key]
            assert {backend.task_id for backend in change.removed} == old.keys() - new.keys()
            expected = {task for task in new if change.is_redefined or old.get(task) != new[task]}
            assert {backend.task_id for backend in change.backends} == expected
        before = after


_maps = st.dictionaries(st.integers(0, 200), st.integers(1, 3), max_size=30)


@given(_maps, _maps, st.sets(st.integers(0, 200)), st.sampled_from((0, 40, 100)))
def test_sharded_map_behaves_like_a_dict(items, changes, removed, padding):
    items = dict.fromkeys(range(padding), 1) | items
    before = ShardedMap(items)
    after = before.with_changes(changes, removed)
    expected = {key: value for key, value in items.items() if key not in removed} | changes
    assert (dict(before), dict(after), len(after)) == (items, expected, len(expected))
    assert after == ShardedMap(expected) == expected
    for child_or_grandchild in (after, before.with_changes({}, removed).with_changes(changes)):
        changed, gone = diff_maps(before, child_or_grandchild)
        assert changed == dict(expected.items() - items.items())
        assert sorted(gone) == sorted(items.keys() - expected.keys())
    assert set(diff_keys(before, after)[0]) == expected.keys() - items.keys()
