"""Decides how DNS failover changes a zone, from the store and the zone's records. No I/O.

Three invariants hold at every step, under any failure of the leader or the provider:

- Only owned records are deleted. Ownership is committed before a record is created, and ends only when a
  later listing shows that the record is gone.
- A record is deleted only if the listing already shows a desired address for the same name.
- A name changes only if the name servers confirm its listing, as `_confirm` defines.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import NamedTuple

from msgspec.structs import replace

from manager.queries.services.sites import get_allocated_routes
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Snapshot
from manager.web.dns_records import nodes
from manager.web.dns_records.records import ADDRESS_TYPES, ALIAS_TYPES, Answers, Record, RecordChange
from manager.web.routes import get_console_hostname
from shoal_common.api.changes import Change, Put
from shoal_common.api.ids import Id
from shoal_common.api.ingress.dns_failover import (
    DNS_ADOPT_LABEL,
    MAX_HOSTNAMES,
    DnsName,
    DnsObstacle,
    DnsState,
    FailoverSettings,
    parse_failover_settings,
)
from shoal_common.api.ingress.dns_providers import TESTED_PROVIDERS
from shoal_common.api.network.wireguard import is_private_address
from shoal_common.api.objects import Node
from shoal_common.api.specs import SECOND
from shoal_common.text.escape import escape_control_chars

PROPAGATION_MARGIN = 10
"""Seconds added to the TTL, for a change to reach the provider's name servers."""
MAX_FOREIGN_VALUES = 4


class Hostname(NamedTuple):
    name: str
    is_served: bool = True
    is_trusted: bool = True
    """False if only services that a team member has modified request it, or if it awaits approval."""


class ZonePlan(NamedTuple):
    changes: Sequence[Change]
    """Must be committed before `edits` are applied."""
    edits: Sequence[RecordChange]
    unconfirmed: Mapping[str, str]
    """The names whose listing some name server does not confirm, with the reason and the fix."""


def get_failover_settings(snapshot: Snapshot) -> FailoverSettings:
    """Failover is disabled in a restored cluster until it is activated."""
    try:
        return FailoverSettings() if snapshot.is_inactive else parse_failover_settings(snapshot.settings)
    except ValueError:
        return FailoverSettings()  # another version may have stored settings that this one rejects


def get_dns_state(snapshot: Snapshot) -> DnsState:
    return DnsState() if snapshot.cluster is None else snapshot.cluster.dns or DnsState()


def store_dns_state(snapshot: Snapshot, state: DnsState, adopted: Set[str] = frozenset()) -> list[Change]:
    cluster = snapshot.cluster
    if cluster is None or (state == get_dns_state(snapshot) and not adopted):
        return []
    spec = cluster.spec
    if adopted:
        pending = ",".join(name for name in get_failover_settings(snapshot).adopt if name not in adopted)
        spec = replace(spec, labels={**spec.labels, DNS_ADOPT_LABEL: pending})
    return [Put(object=replace(cluster, dns=state, spec=spec), base=cluster.version)]


# -- hostnames -----------------------------------------------------------------------------------------------
def list_served_hostnames(snapshot: Snapshot) -> list[Hostname]:
    trusted = {get_console_hostname(snapshot): True}
    for service in snapshot.find_services(ServiceKey.WEB):
        is_trusted = not service.is_from_member
        for route in get_allocated_routes(service):
            trusted[route.host] = trusted.get(route.host, False) or is_trusted
    reserved = {
        name
        for name, entry in get_dns_state(snapshot).names.items()
        if entry.obstacle is DnsObstacle.RESERVED
    }
    # A wildcard's prefix can exceed the length limit of DNS.
    return [
        Hostname(name, is_trusted=trusted[name] and name not in reserved)
        for name in sorted(trusted)
        if "." in name and len(name) < 254
    ]


def rank_hostnames(snapshot: Snapshot) -> list[Hostname]:
    """Return the served names in the listed zones and the names with owned records, most important first.

    Only the first `MAX_HOSTNAMES` are managed. A team member's new names cannot displace a served name.
    """
    settings = get_failover_settings(snapshot)
    owned = {name for name, entry in get_dns_state(snapshot).names.items() if entry.addresses}
    served = [host for host in list_served_hostnames(snapshot) if settings.find_zone(host.name)]
    served.sort(key=lambda host: (not host.is_trusted, host.name not in owned))
    unused = sorted(owned - {host.name for host in served})
    return [*served, *(Hostname(name, is_served=False) for name in unused)]


def group_hostnames(snapshot: Snapshot) -> dict[str, list[Hostname]]:
    """Return the managed hostnames of each listed zone."""
    settings = get_failover_settings(snapshot)
    by_zone: dict[str, list[Hostname]] = {zone: [] for zone in settings.zones}
    for host in rank_hostnames(snapshot)[:MAX_HOSTNAMES]:
        if zone := settings.find_zone(host.name):
            by_zone[zone].append(host)
    return by_zone


def list_names_to_read(zone: str, hostnames: Iterable[Hostname]) -> list[str]:
    """Include the names whose delegations and wildcards could cover a hostname."""
    names = {zone}
    for host in hostnames:
        parents = list(_iter_parents(host.name, zone))
        names.update((host.name, *parents, *(f"*.{parent}" for parent in parents)))
    return sorted(names)


def _iter_parents(name: str, zone: str) -> Iterator[str]:
    while len(name) > len(zone):
        name = name.partition(".")[2]
        yield name


def find_published_addresses(snapshot: Snapshot) -> set[str]:
    """Return the addresses that may be in the records that the leader maintains."""
    settings = get_failover_settings(snapshot)
    return {
        address
        for name, entry in get_dns_state(snapshot).names.items()
        if entry.obstacle is None and settings.find_zone(name)
        for address in entry.addresses
    }


# -- records -------------------------------------------------------------------------------------------------
def plan_zone(
    snapshot: Snapshot,
    zone: str,
    listing: Mapping[str, Sequence[Record]],
    desired: Set[str],
    at: int,
    *,
    served: Answers | None,
) -> ZonePlan:
    """Plan the next step. `listing` has an entry for each name that was read, even without records.

    `served` is None if the zone has no name servers to compare the listing with.
    """
    state, settings = get_dns_state(snapshot), get_failover_settings(snapshot)
    adopt, is_tested = settings.adopt, settings.provider in TESTED_PROVIDERS
    kept = {host.name for host in rank_hostnames(snapshot)[:MAX_HOSTNAMES]}
    names = {name: entry for name, entry in state.names.items() if name in kept}
    cached_until = {address: until for address, until in state.cached_until.items() if until > at}
    labeled = {address for node in snapshot.nodes.values() for address in nodes.get_labeled_addresses(node)}
    is_private = bool(desired) and all(map(is_private_address, desired)) and labeled.isdisjoint(desired)
    edits, adopted, unconfirmed = list[RecordChange](), set[str](), dict[str, str]()
    for host in group_hostnames(snapshot).get(zone, ()):
        if host.name not in (listing if served is None else served):
            continue
        before, may_adopt = state.names.get(host.name, DnsName()), host.name in adopt and host.is_served
        present = _get_values(listing[host.name], ADDRESS_TYPES)
        owned = present if may_adopt else present & set(before.addresses)
        obstacle, foreign = None, present - owned
        if targets := _find_alias_targets(host.name, zone, listing):
            obstacle, foreign = DnsObstacle.ALIAS, targets
        elif foreign and not owned:
            obstacle = DnsObstacle.FOREIGN
        elif is_private and not all(map(is_private_address, owned)):
            obstacle = DnsObstacle.PRIVATE
        elif not before.addresses and not may_adopt:
            obstacle, foreign = _check_new_name(host, zone, listing, state)
        is_managed = bool(before.addresses) or (obstacle is None and host.is_served)
        lagging: Sequence[Set[str]] = ()
        if served is not None and is_managed and obstacle is not DnsObstacle.ALIAS:
            answers, is_claim = served[host.name], may_adopt or not before.addresses
            may_edit, doubt = _confirm(
                host.name, zone, listing, answers, is_claim=is_claim, is_tested=is_tested
            )
            if doubt:
                unconfirmed[host.name], lagging = doubt, answers
            if not may_edit:
                continue
        if obstacle is None and desired and (host.is_served or owned):
            stale = owned - desired if present & desired else set()
            edits += _build_edits(host.name, present, add=desired - present, delete=stale)
            owned = owned | (desired - present)
        # An address is withdrawn once no name server returns it.
        owned = owned | (set(before.addresses) & set[str]().union(*lagging))
        if may_adopt and owned:
            adopted.add(host.name)
        ttl = max((record.ttl for record in listing[host.name] if record.type in ADDRESS_TYPES), default=0)
        for address in set(before.addresses) - owned:
            until = at + (max(ttl, before.ttl) + PROPAGATION_MARGIN) * SECOND
            cached_until[address] = max(until, cached_until.get(address, 0))
        names[host.name] = DnsName(
            addresses=tuple(sorted(owned)),
            ttl=ttl,
            foreign=tuple(
                escape_control_chars(value[:253]) for value in sorted(foreign)[:MAX_FOREIGN_VALUES]
            ),
            obstacle=obstacle,
        )
    changes = store_dns_state(snapshot, replace(state, names=names, cached_until=cached_until), adopted)
    return ZonePlan(changes, edits, unconfirmed)


def _confirm(
    name: str,
    zone: str,
    listing: Mapping[str, Sequence[Record]],
    answers: Sequence[Set[str]],
    *,
    is_claim: bool,
    is_tested: bool,
) -> tuple[bool, str]:
    """Return whether the name may change, and what to report unless every name server confirms its listing.

    Taking over a name needs every server that responds. Owned records need one, so that a stale secondary
    cannot stop a failover. If none responds, they follow the nodes only at a tested provider.
    """
    differences = [text for answer in answers if (text := _compare(name, zone, listing, answer))]
    if not answers:
        may_edit = is_tested and not is_claim
        doubt = (
            "none of the zone's name servers responds. Check the zone's NS records, and allow the managers "
            "to reach those servers on port 53, or list others as name_servers in the provider's secret"
        )
    elif differences:
        may_edit = len(differences) < len(answers) and not is_claim
        doubt = (
            f"{differences[0]}. Check that the zone's name servers serve the zone that the credentials edit"
        )
        if not is_tested:
            doubt += ". This provider is untested, so Shoal may also be unable to read the zone correctly"
    else:
        return True, ""
    return may_edit, doubt if may_edit else f"{doubt}. Meanwhile, Shoal does not change the hostname"


def _compare(name: str, zone: str, listing: Mapping[str, Sequence[Record]], served: Set[str]) -> str:
    """Describe how the name servers' answer differs from the listing, or return an empty string."""
    listed = _get_values(listing[name], ADDRESS_TYPES)
    if served == listed or (not listed and _is_wildcard_answer(name, zone, listing, served)):
        return ""
    listed_text, served_text = (
        ", ".join(sorted(values)[:MAX_FOREIGN_VALUES]) + (", ..." if len(values) > MAX_FOREIGN_VALUES else "")
        or "no address"
        for values in (listed, served)
    )
    return escape_control_chars(f"the provider lists {listed_text}, but a name server returns {served_text}")


def _is_wildcard_answer(
    name: str, zone: str, listing: Mapping[str, Sequence[Record]], served: Set[str]
) -> bool:
    """Return True if the closest wildcard above the name could have produced the answer."""
    for parent in _iter_parents(name, zone):
        records = listing[f"*.{parent}"]
        if _get_values(records, ("ALIAS", "ANAME")):
            return True  # the provider chooses the addresses
        for target in _get_values(records, ("CNAME",)):
            # Providers differ on whether a target without the final dot is relative to the zone.
            spellings = (zone,) if target == "@" else (target.lower(), f"{target.lower()}.{zone}")
            return any(served == {spelling} for spelling in spellings)
        if addresses := _get_values(records, ADDRESS_TYPES):
            return served == addresses
    return False


def _get_values(records: Iterable[Record], types: Sequence[str]) -> set[str]:
    return {record.value.removesuffix(".") for record in records if record.type in types}


def _find_alias_targets(name: str, zone: str, listing: Mapping[str, Sequence[Record]]) -> set[str]:
    targets = _get_values(listing[name], ALIAS_TYPES)
    for owner in {name, *_iter_parents(name, zone)} - {zone}:
        targets |= _get_values(listing[owner], ("NS",))
    return targets


def _check_new_name(
    host: Hostname, zone: str, listing: Mapping[str, Sequence[Record]], state: DnsState
) -> tuple[DnsObstacle | None, set[str]]:
    """A name without address records can still be in use: a new record would hide a wildcard above it."""
    has_mail = bool(_get_values(listing[host.name], ("MX",)))
    for parent in _iter_parents(host.name, zone):
        wildcard = f"*.{parent}"
        values = _get_values(listing[wildcard], (*ADDRESS_TYPES, *ALIAS_TYPES))
        if foreign := values - set(state.names.get(wildcard, DnsName()).addresses):
            return DnsObstacle.FOREIGN, foreign
        has_mail = has_mail or bool(_get_values(listing[wildcard], ("MX",)))
        if values:
            break
    if not host.is_trusted and (has_mail or host.name == zone or host.name.startswith("*.")):
        return DnsObstacle.RESERVED, set()
    return None, set()


def _build_edits(name: str, present: Set[str], *, add: Set[str], delete: Set[str]) -> Iterator[RecordChange]:
    for kind in ADDRESS_TYPES:
        added, deleted, expected = (
            tuple(sorted(address for address in addresses if (":" in address) == (kind == "AAAA")))
            for addresses in (add, delete, present)
        )
        if added or deleted:
            yield RecordChange(name, kind, added, deleted, expected)


# -- reboots and diagnostics ---------------------------------------------------------------------------------
def find_withdrawal_blocker(snapshot: Snapshot, node: Node, at: int, *, force: bool) -> str:
    """Return why visitors may still be sent to the node, or an empty string if waiting would not help."""
    zones, state = get_failover_settings(snapshot).zones, get_dns_state(snapshot)
    if not zones:
        return ""
    addresses = nodes.map_ingress_addresses(snapshot)
    others = {
        address for other in nodes.find_working_nodes(snapshot) - {node.id} for address in addresses[other]
    }
    own = {*nodes.get_labeled_addresses(node), *nodes.get_own_addresses(node)} - others
    if not others:
        return ""
    if own & find_published_addresses(snapshot):
        error = next((state.errors[zone] for zone in zones if zone in state.errors), "")
        if not error:
            return "withdrawing its address from DNS"
        if not force:
            return f"cannot withdraw its address from DNS ({error}). A reboot with --force does not wait"
    if any(state.cached_until.get(address, 0) > at for address in own):
        return "waiting for the TTL of its DNS records"
    return ""


def find_single_node(snapshot: Snapshot, resolved: Set[str]) -> Id:
    """Return the node that all of a hostname's addresses lead to, or an empty string."""
    # A node does not report the IPv6 address that usually accompanies its IPv4 address.
    addresses = {address for address in resolved if ":" not in address} or resolved
    matches = [
        node.id
        for node in snapshot.nodes.values()
        if not node.has_left
        and addresses <= {*nodes.get_labeled_addresses(node), *nodes.get_own_addresses(node)}
    ]
    return matches[0] if addresses and len(matches) == 1 else ""
