"""Compares nftables tables with the data plane's full computation.

Backend indexes depend on the order of past changes, so tables are compared by meaning: the backends of each
VIP and port, and their shares.
"""

import json
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from shoal_common.api.ids import Id
from shoal_common.kernel.netns import enter_netns, get_netns_path
from worker.data_plane.plan.balancing import AFFINITY_BUCKETS, DRAW_MAP, index_key
from worker.data_plane.plan.desired import KernelPlan, build_kernel_plan
from worker.data_plane.plan.lanes import format_lane_key
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.object_names import TABLE
from worker.data_plane.plan.service_state import ServiceTracker
from worker.data_plane.plan.tables import Table, collect_elements

Elements = dict[str, dict[str, str]]
"""Elements by set name."""
_BALANCING_SETS = ("backends", "one", "refused", "seat", "lane", "arrived")
"""Prefixes of the sets that depend only on the network state, and not on the host."""


def compute_plan(state: NodeNetworkState, node_id: Id, **options: Any) -> KernelPlan:
    """Run the full computation. For `options`, see `build_kernel_plan`."""
    services = ServiceTracker().update(state, state.view.peers.get(node_id))
    return build_kernel_plan(state, services, node_id=node_id, **{"underlay_mtu": 1500, **options})


def list_planned_elements(table: Table) -> Elements:
    return {name: collect_elements(table, name) for name in table.sets}


def list_kernel_elements(namespace: str | Path | None, family: str = "ip", nft: str = "nft") -> Elements:
    """Return the elements of Shoal's table as plans spell them. Empty if the table does not exist."""
    with enter_netns(namespace):
        done = subprocess.run((nft, "-j", "list", "table", family, TABLE), capture_output=True, check=False)
    elements: Elements = {}
    for item in json.loads(done.stdout)["nftables"] if done.returncode == 0 else ():
        if "map" in item:
            pairs = item["map"].get("elem", ())
            elements[item["map"]["name"]] = {_spell(key): _spell(value) for key, value in pairs}
        elif "set" in item:
            elements[item["set"]["name"]] = dict.fromkeys(map(_spell, item["set"].get("elem", ())), "")
    return elements


def _spell(value: Any) -> str:
    match value:
        case {"concat": parts}:
            return " . ".join(map(_spell, parts))
        case {"jump": {"target": chain}} | {"goto": {"target": chain}}:
            return f"{next(iter(value))} {chain}"
        case {"accept": _}:
            return "accept"
        case str() if value.startswith("5348:") and value.count(":") == 1:
            return index_key(int(value[5:], 16))
    return str(value)


def describe(elements: Elements) -> dict[tuple[str, str], object]:
    """Return what a table does for each (set name, key). Raises AssertionError if a pool is inconsistent."""
    meaning: dict[tuple[str, str], object] = {}
    pools: dict[tuple[str, str], dict[str, str]] = {}
    for name, members in elements.items():
        for key, value in members.items():
            if name.startswith("backends"):
                owner, _, index = key.rpartition(" . ")
                pools.setdefault((name, owner), {})[index] = value
            elif name.startswith("sizes"):
                pools.setdefault((name.replace("sizes", "backends"), key), {})
            elif name.startswith("lane"):
                assert key in elements["lanes"], f"{key} has a source address, but no task"
            elif name != DRAW_MAP:
                meaning[name, key] = value
    for (name, owner), pool in pools.items():
        size = elements[name.replace("backends", "sizes")].get(owner, index_key(1))
        count = int(size) - int(index_key(0))
        assert count == 1 or elements[DRAW_MAP].get(size) == f"jump r_{count}", f"{name} {owner} can't draw"
        indexes = [index_key(index) for index in range(count or AFFINITY_BUCKETS)]
        assert pool.keys() == set(indexes), f"{name} {owner} has size {count}, but {len(pool)} indexes"
        destinations = [pool[index] for index in indexes]
        meaning[name, owner] = sorted(destinations) if count else tuple(destinations)
        if name.startswith("backends_n_tcp") and (lanes := _list_lanes(elements, owner)):
            expected = {f"{format_lane_key(lane)} . {owner}": to for lane, to in enumerate(destinations, 1)}
            assert lanes == expected, f"the lanes of {owner} differ from its backends"
            sources = elements["lane_sources"]
            meaning["lanes", owner] = sorted((to, sources.get(key, "")) for key, to in lanes.items())
        if name in ("backends", "backends6"):
            fallback = meaning.pop((name.replace("backends", "one"), owner))
            assert fallback in destinations, f"the fallback of {owner} is not one of its backends"
    return meaning


def _list_lanes(elements: Elements, port: str) -> dict[str, str]:
    return {key: value for key, value in elements.get("lanes", {}).items() if key.endswith(f" . {port}")}


def list_destinations(table: Table, chain: str, port: int) -> object:
    """Return the destinations of a port in one of the selection chains, each once per share."""
    name = f"backends{'6' if table.family == 'ip6' else ''}_{chain}"
    return describe(list_planned_elements(table)).get((name, str(port)), [])


def find_drift(state: NodeNetworkState, node_id: Id, namespace: str | Path | None) -> list[str]:
    """Return how the backends in the tables of a node and its tasks differ from the full computation."""
    has_ipv6 = bool(list_kernel_elements(namespace, "ip6"))
    plan = compute_plan(state, node_id, ipv6_relayed_ports=frozenset() if has_ipv6 else None)
    tables = [("the node", namespace, plan.node_table)] if plan.node_table else []
    for task_id, rules in plan.sandboxes.items():
        tables.append((f"task {task_id}", get_netns_path(state.tasks[task_id].pid), rules.table))
    drift = []
    for owner, path, table in tables:
        for family in table.families:
            try:
                actual = describe(list_kernel_elements(path, family.family))
            except (AssertionError, KeyError) as error:
                drift.append(f"{owner}: {error!r}")
                continue
            drift += (
                f"{owner}: {line}" for line in _compare(actual, describe(list_planned_elements(family)))
            )
    return drift


def _compare(
    actual: Mapping[tuple[str, str], object], expected: Mapping[tuple[str, str], object]
) -> list[str]:
    return [
        f"{key} is {actual.get(key)!r}, not {expected.get(key)!r}"
        for key in sorted(actual.keys() | expected.keys())
        if key[0].startswith(_BALANCING_SETS) and actual.get(key) != expected.get(key)
    ]
