"""Closes the host-mode ports that would bypass a route's access rules. No I/O.

The engine has bound such a port on all addresses, which only a new container could change. So a filter
drops every packet for it that doesn't come from the host itself, before the engine's rules translate it.
"""

from collections.abc import Collection

from msgspec.structs import replace

from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.tables import Chain, Table


def list_closed_ports(state: NodeNetworkState) -> frozenset[int]:
    """Return the TCP ports of this host that other hosts and containers must not reach."""
    closed = set()
    for task in state.tasks.values():
        if task.host_ports:
            service = state.view.services.get(task.service_id)
            # The node can learn that a service was removed before it is told to stop the task.
            is_ending = task.stopping or service is None or not service.expects_task
            targets = (*(service.closed_ports if service else ()), *task.former_closed_ports * is_ending)
            closed |= {number for number, target in task.host_ports.items() if target in targets}
    return frozenset(closed)


def with_closed_ports(table: Table, ports: Collection[int], *, has_ipv6: bool) -> Table:
    """Add the filter. The engine also listens on IPv6 if the cluster has no IPv6 network."""
    if not ports:
        return table
    rule = (
        f'tcp dport {{ {", ".join(map(str, sorted(ports)))} }} ct direction original iifname != "lo" '
        "fib daddr type local drop"
    )
    chains = {"c_bypass": Chain(hook="type filter hook prerouting priority -140", rules=(rule,))}
    ipv6 = table.ipv6 or (Table(family="ip6", name=table.name) if has_ipv6 else None)
    ipv6 = ipv6 and replace(ipv6, chains={**ipv6.chains, **chains})
    return replace(table, chains={**table.chains, **chains}, ipv6=ipv6)
