"""Policy routing that returns replies through the node where the connection entered the cluster.

Each peer has a firewall mark and a routing table, both derived from its node number. Connections forwarded by
a peer carry its mark, so their replies are routed back to that peer. Blocking; runs on the worker thread.
"""

from collections.abc import Mapping
from contextlib import suppress
from socket import AF_INET, AF_INET6
from typing import NamedTuple

from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.rtnetlink import (
    RoutingRule,
    add_default_route,
    delete_default_route,
    find_link,
    list_default_routes,
    list_routing_rules,
    read_routing_digest,
)
from worker.data_plane.plan.marks import node_number_for_table, routing_table_id
from worker.data_plane.plan.object_names import ROUTING_MESH_DEVICE, ROUTING_MESH_IPV6_SUBNET
from worker.data_plane.plan.routing_rules import (
    BLOCK_SIZE,
    PRIORITIES,
    build_jump_rules,
    build_node_rules,
    is_own_rule,
)


class _Settings(NamedTuple):
    """The inputs that concern every node's rules or route."""

    mark_base: int
    device: int
    """The routing mesh's interface index, or 0 if it is missing."""
    wants_shortcuts: bool


class _Entries(NamedTuple):
    rules: set[RoutingRule]
    routes: dict[int, tuple[str, int]]
    """The gateway and device of each table's default route."""


class ReturnPaths:
    """Reconciles the routing rules and routes of both address families."""

    def __init__(self, netlink: Netlink) -> None:
        self._netlink = netlink
        self._ipv4, self._ipv6 = _FamilyPaths(netlink, AF_INET), _FamilyPaths(netlink, AF_INET6)
        self._applied: tuple[Mapping[int, str], int, bool, bool] | None = None

    def apply(
        self,
        paths: Mapping[int, str],
        *,
        mark_base: int,
        recheck: bool,
        has_ipv6: bool = False,
    ) -> None:
        """Reconcile the return paths, including IPv6 if `has_ipv6`. Raises OSError.

        `paths` maps node numbers to routing mesh addresses. For shortcuts, see `plan.routing_rules`.
        """
        wants_shortcuts = len(paths) > BLOCK_SIZE
        desired = (paths, mark_base, has_ipv6, wants_shortcuts)
        if not recheck and self._applied == desired:
            return
        # A previous daemon or pass may have left IPv6 rules.
        had_ipv6 = self._applied is None or self._applied[2]
        self._applied = None
        link = find_link(self._netlink, ROUTING_MESH_DEVICE)
        settings = _Settings(mark_base, 0 if link is None else link.index, wants_shortcuts)
        self._ipv4.apply(paths, settings, recheck=recheck)
        if has_ipv6:
            self._ipv6.apply(paths, settings, recheck=recheck)
        elif had_ipv6:
            with suppress(OSError):  # The host may not support IPv6.
                self._ipv6.apply({}, settings._replace(wants_shortcuts=False), recheck=True)
        self._applied = desired


class _FamilyPaths:
    """The rules and routes of one address family."""

    def __init__(self, netlink: Netlink, family: int) -> None:
        self._netlink = netlink
        self._family = family
        self._applied: tuple[Mapping[int, str], _Settings] | None = None
        self._has_foreign_rules = False
        self._verified_digest = b""
        """Identifies the kernel's routes and rules when they were last found to need no change."""

    def apply(self, paths: Mapping[int, str], settings: _Settings, *, recheck: bool) -> None:
        # After a partial failure, the next pass must compare against the kernel.
        applied, self._applied = self._applied, None
        if applied != (paths, settings):
            self._verified_digest = b""
        if recheck or applied is None or applied[1] != settings:
            self._repair(paths, settings)
        else:
            before = applied[0]
            numbers = {number for number, _ in before.items() ^ paths.items()}
            self._program(self._build(before, settings, numbers), self._build(paths, settings, numbers))
        self._applied = paths, settings

    def _repair(self, paths: Mapping[int, str], settings: _Settings) -> None:
        digest = read_routing_digest(self._netlink, self._family)
        if digest == self._verified_digest:
            return
        self._verified_digest = b""
        rules = list_routing_rules(self._netlink, PRIORITIES, self._family)
        self._has_foreign_rules = not all(map(is_own_rule, rules))
        routes = list_default_routes(self._netlink, self._family)
        current = _Entries(
            set(filter(is_own_rule, rules)),
            {table: route for table, route in routes.items() if node_number_for_table(table)},
        )
        desired = self._build(paths, settings, set(paths))
        if current == desired:
            self._verified_digest = digest
        else:
            self._program(current, desired)

    def _build(self, paths: Mapping[int, str], settings: _Settings, numbers: set[int]) -> _Entries:
        """Return the shared entries, and those of the nodes in `numbers`."""
        numbers = numbers & paths.keys()
        has_shortcuts = settings.wants_shortcuts and not self._has_foreign_rules
        rules = build_node_rules(numbers, settings.mark_base, self._family, has_shortcuts=has_shortcuts)
        if has_shortcuts:
            rules |= build_jump_rules(paths, settings.mark_base, self._family)
        routes = {}
        for number in numbers if settings.device else ():
            gateway = paths[number]
            if self._family == AF_INET6:
                gateway = derive_ipv6(ROUTING_MESH_IPV6_SUBNET, gateway)
            routes[routing_table_id(number)] = gateway, settings.device
        return _Entries(rules, routes)

    def _program(self, current: _Entries, desired: _Entries) -> None:
        """Delete last, so that replacing an entry leaves no gap. Jumps never precede their targets."""
        self._netlink.execute(
            *(
                add_default_route(table, gateway=gateway, device=device)
                for table, (gateway, device) in desired.routes.items() - current.routes.items()
            ),
            *(rule.add_request() for rule in sorted(desired.rules - current.rules, reverse=True)),
            *(rule.delete_request() for rule in sorted(current.rules - desired.rules)),
            *(delete_default_route(table, self._family) for table in current.routes.keys() - desired.routes),
        )
