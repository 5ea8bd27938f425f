"""Checks the incrementally maintained plan against the full computation. No I/O.

A missed change would otherwise last until the daemon restarts. Backend indexes depend on the order of past
changes, so plans are compared by meaning.
"""

from collections import Counter

from worker.data_plane.plan.balancing import DRAW_MAP, index_key
from worker.data_plane.plan.desired import KernelPlan
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.tables import Table, collect_elements

FULL_CHECK_INTERVAL = 300.0
"""Minimum seconds between full computations, whose cost grows with the cluster."""


class FullCheckSchedule:
    """Decides which passes also run the full computation."""

    def __init__(self) -> None:
        self._last: tuple[NodeNetworkState, float] | None = None

    def claim(self, state: NodeNetworkState, now: float, *, recheck: bool) -> bool:
        """Return True, once, if a check is due. The first pass needs none, because it computes everything."""
        if self._last is None:
            self._last = state, now
        checked, checked_at = self._last
        if not recheck or now - checked_at < FULL_CHECK_INTERVAL or state is checked or state == checked:
            return False
        self._last = state, now
        return True


def list_differences(plan: KernelPlan, full: KernelPlan) -> list[str]:
    """Return the names of the parts whose meaning differs."""
    actual, expected = _describe_plan(plan), _describe_plan(full)
    return sorted(part for part in actual.keys() | expected.keys() if actual.get(part) != expected.get(part))


def _describe_plan(plan: KernelPlan) -> dict[str, object]:
    # Tasks on the same networks share a table.
    tables = {id(rules.table): rules.table for rules in plan.sandboxes.values()}
    meanings = {key: _describe_table(table) for key, table in tables.items()}
    return {
        "published ports": (plan.services.published, plan.served_ports),
        "DNS names": {key: network.dns_names for key, network in plan.services.networks.items()},
        "tunnels": plan.tunnels,
        "addresses": (plan.node, plan.replica_addresses),
        "node rules": None if plan.node_table is None else _describe_table(plan.node_table),
        "task rules": {task_id: meanings[id(rules.table)] for task_id, rules in plan.sandboxes.items()},
    }


def _describe_table(table: Table) -> list[object]:
    """Return the rules and elements, without the order of random indexes and without spare draw chains."""
    meaning: list[object] = []
    for family in table.families:
        sets = {name: collect_elements(family, name) for name in family.sets if name != DRAW_MAP}
        described: dict[str, object] = dict(sets)
        for name in (name for name in sets if name.startswith("backends")):
            sizes = sets.get(name.replace("backends", "sizes"), {})
            shares = Counter[tuple[str, str]]()
            for key, destination in sets[name].items():
                owner = key.rpartition(" . ")[0]
                has_affinity = sizes.get(owner) == index_key(0)
                shares[key if has_affinity else owner, destination] += 1
            described[name] = shares
            if (fallbacks := name.replace("backends", "one")) in sets:
                # Any backend can be the fallback.
                valid = {(key.rpartition(" . ")[0], destination) for key, destination in sets[name].items()}
                described[fallbacks] = {item[0]: item in valid or item[1] for item in sets[fallbacks].items()}
        if "lanes" in sets:
            described["lanes"] = sets["lanes"].keys(), len(sets["lane_sources"])
            described["lane_sources"] = Counter(
                (key.rpartition(" . ")[2], destination, sets["lane_sources"].get(key))
                for key, destination in sets["lanes"].items()
            )
        chains = {name: chain for name, chain in family.chains.items() if not name.startswith("r_")}
        meaning.append((chains, described))
    return meaning
