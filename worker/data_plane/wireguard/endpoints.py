"""WireGuard endpoint selection, NAT traversal and peer reachability reporting. No I/O.

WireGuard roams: it replies to the address from which a peer last sent. An endpoint is therefore set only
where roaming cannot work yet. The first matching rule applies:

- Rule 1: a reachable peer's endpoint is left unchanged, unless the peer has lost that address.
- Rule 2: a peer's advertised endpoints are tried in rotation.
- Rule 3: a peer without endpoints must initiate the handshake. If neither node has one, they hole-punch: both
  simultaneously try the address that a relay observes, while their traffic goes through the relay.

Every pair exchanges keepalives in both directions. This keeps NAT mappings and stateful firewalls open, and
means that silence indicates a broken path.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from shoal_common.api.network.endpoint import Peer
from shoal_common.api.network.wireguard import WireGuardStatus
from shoal_common.api.values import Value
from shoal_common.kernel.wireguard import PeerChange, PeerState, split_endpoint
from worker.data_plane.wireguard.keys import decode_key
from worker.data_plane.wireguard.relay_selection import (
    ALL_FAMILIES,
    endpoint_families,
    filter_usable_endpoints,
    has_usable_endpoint,
)

KEEPALIVE_INTERVAL = 10
"""In seconds. NAT mappings can expire after 30 s."""
MAX_MISSED_KEEPALIVES = 3
"""Missed keepalives after which a peer is considered unreachable."""
FAST_PROBE_INTERVAL, SLOW_PROBE_INTERVAL = 2.0, 10.0
"""Seconds spent on each candidate endpoint, during and after `FAST_PROBE_PERIOD`."""
FAST_PROBE_PERIOD = 60.0
HOLE_PUNCH_DURATION, HOLE_PUNCH_INTERVAL = 60.0, 600.0
"""Nodes without endpoints hole-punch after each candidate change, then for one minute in every ten.

The windows follow the wall clock, so that both sides try simultaneously.
"""
MIN_STABLE_SECONDS = 5.0
"""Time for which a new direct path must work before traffic moves to it."""
_SESSION_LIFETIME = 180
"""Seconds for which session keys stay valid after a handshake."""


class PeerTracking(Value, frozen=True, kw_only=True):
    """Per-peer state carried between polls of the device. Times are monotonic."""

    received_bytes: int = msgspec.field(default=0, name="Received")
    last_received_at: float = msgspec.field(default=0.0, name="Heard")
    is_reachable: bool = msgspec.field(default=False, name="IsHeard")
    state_changed_at: float = msgspec.field(default=0.0, name="Since")
    """When `is_reachable` last changed."""
    candidates: tuple[str, ...] = msgspec.field(default=(), name="Places")
    """Endpoints to probe."""
    candidates_changed_at: float = msgspec.field(default=0.0, name="Placed")
    attempts: int = msgspec.field(default=0, name="Turn")
    last_attempt_at: float = msgspec.field(default=0.0, name="Turned")
    """When the peer's endpoint was last set."""


class DevicePlan(NamedTuple):
    """Changes to apply to the device, and the state for the next poll."""

    changes: Sequence[PeerChange]
    tracking: Mapping[int, PeerTracking]
    """Keyed by peer number."""


def compute_keepalive(local: WireGuardStatus, remote: WireGuardStatus, *, node_count: int) -> int:
    """Return the keepalive interval for a pair of nodes, in seconds.

    Between nodes that both have endpoints, the interval grows with the cluster, so that a node sends about
    ten keepalives per second at most.
    """
    if not local.endpoints or not remote.endpoints:
        return KEEPALIVE_INTERVAL
    return min(max(KEEPALIVE_INTERVAL, node_count // 10), 10 * KEEPALIVE_INTERVAL)


# -- reachability --------------------------------------------------------------------------------------------
def update_reachability(
    previous: PeerTracking | None, state: PeerState | None, *, interval: int, now: float, wall_time: float
) -> PeerTracking:
    """Return a peer's tracking state, updated from the device's receive counter."""
    if previous is None:
        # The device may have been up before the daemon started.
        is_reachable = state is not None and wall_time - state.last_handshake < _SESSION_LIFETIME
        received = 0 if state is None else state.rx_bytes
        return PeerTracking(
            received_bytes=received,
            last_received_at=now if is_reachable else 0.0,
            is_reachable=is_reachable,
            state_changed_at=now,
        )
    if state is None:
        # The device or the peer was recreated, so earlier observations no longer apply.
        changed_at = now if previous.is_reachable else previous.state_changed_at
        return replace(
            previous,
            received_bytes=0,
            last_received_at=0.0,
            is_reachable=False,
            state_changed_at=changed_at,
            last_attempt_at=0.0,
        )
    received, last_received_at = state.rx_bytes, previous.last_received_at
    # The counter resets when the key changes.
    if received and received != previous.received_bytes:
        last_received_at = now
    is_reachable = bool(last_received_at) and now - last_received_at <= MAX_MISSED_KEEPALIVES * interval
    changed_at = previous.state_changed_at if is_reachable is previous.is_reachable else now
    return replace(
        previous,
        received_bytes=received,
        last_received_at=last_received_at,
        is_reachable=is_reachable,
        state_changed_at=changed_at,
    )


# -- endpoint selection --------------------------------------------------------------------------------------
def list_candidate_endpoints(local: Peer, peer: Peer, peers: Iterable[Peer]) -> tuple[str, ...]:
    """Return the endpoints to probe for an unreachable peer (rules 2 and 3 in the module docstring)."""
    if local.wireguard is None or peer.wireguard is None:
        return ()
    if peer.wireguard.endpoints:
        return filter_usable_endpoints(peer.wireguard.endpoints, local.wireguard)
    if local.wireguard.endpoints:
        return ()
    for relay in peers:
        observed = {} if relay.wireguard is None else relay.wireguard.observed_endpoints
        local_endpoint, peer_endpoint = observed.get(str(local.number)), observed.get(str(peer.number))
        if not relay.is_relay or local_endpoint is None or peer_endpoint is None:
            continue
        # Both are behind the same NAT, which may not support hairpinning.
        if split_endpoint(local_endpoint)[0] == split_endpoint(peer_endpoint)[0]:
            return (
                *filter_usable_endpoints(peer.wireguard.private_endpoints, local.wireguard),
                peer_endpoint,
            )
        return (peer_endpoint,)
    return ()


def plan_peer_changes(
    local: Peer,
    peers: Sequence[Peer],
    next_hops: Mapping[int, int],
    peer_states: Iterable[PeerState],
    previous: Mapping[int, PeerTracking],
    *,
    resolved: Mapping[str, str],
    now: float,
    wall_time: float,
) -> DevicePlan:
    """Return the peer changes that bring the device to the desired state.

    `next_hops` comes from `relay_selection.compute_next_hops`. `resolved` maps endpoints that use a hostname
    to their addresses.
    """
    assert local.wireguard is not None
    states_by_key = {state.key: state for state in peer_states}
    allowed_by_peer: dict[int, set[str]] = {}
    for peer in peers:
        if peer.number in next_hops:
            allowed_by_peer.setdefault(next_hops[peer.number], set()).add(peer.addr)

    removals, additions, updates = list[PeerChange](), list[PeerChange](), list[PeerChange]()
    tracking = {}
    desired_keys = set[bytes]()
    for peer in peers:
        if peer.wireguard is None or peer.number == local.number:
            continue
        keys = _decode_keys(peer.wireguard)
        # WireGuard identifies peers by key, so skip duplicates.
        if not desired_keys.isdisjoint(keys):
            continue
        desired_keys.update(keys)
        key = _select_active_key(keys, states_by_key)
        state = states_by_key.get(key)
        interval = compute_keepalive(local.wireguard, peer.wireguard, node_count=len(peers))
        tracked = update_reachability(
            previous.get(peer.number), state, interval=interval, now=now, wall_time=wall_time
        )
        tracked = _update_candidates(tracked, list_candidate_endpoints(local, peer, peers), state, now=now)
        # If neither side has an endpoint, probe only during hole-punching windows.
        if (
            not tracked.is_reachable
            and not has_usable_endpoint(local, peer)
            and not _is_hole_punch_window(tracked, now=now, wall_time=wall_time)
        ):
            interval = 0

        endpoint = None
        if not tracked.is_reachable and tracked.candidates and interval and _is_probe_due(tracked, now=now):
            candidate = tracked.candidates[tracked.attempts % len(tracked.candidates)]
            # An unresolved hostname is skipped until its next turn.
            endpoint = resolved.get(candidate) if endpoint_families(candidate) == ALL_FAMILIES else candidate
            tracked = replace(tracked, attempts=tracked.attempts + 1, last_attempt_at=now)

        allowed_ips = frozenset(allowed_by_peer.get(peer.number, ()))
        if endpoint is not None and state is not None:
            # Recreate the peer to avoid WireGuard's 5 s delay between handshake attempts.
            removals.append(PeerChange(key=key, remove=True))
            state = None
            tracked = replace(tracked, received_bytes=0)
        if state is None:
            additions.append(
                PeerChange(key=key, endpoint=endpoint, allowed_ips=allowed_ips, keepalive=interval)
            )
        elif state.allowed_ips != allowed_ips or state.keepalive != interval:
            change = PeerChange(
                key=key,
                allowed_ips=allowed_ips if allowed_ips != state.allowed_ips else None,
                keepalive=interval if interval != state.keepalive else None,
            )
            # Apply additions first, so that a moving allowed IP always belongs to some peer.
            (additions if allowed_ips - state.allowed_ips else updates).append(change)
        if state is not None:
            # During key rotation, add the node's other key at the same endpoint, ready for its first packet.
            for peer_key in keys:
                if peer_key not in states_by_key:
                    updates.append(PeerChange(key=peer_key, endpoint=state.endpoint, keepalive=interval))
        tracking[peer.number] = tracked
    removals += [PeerChange(key=key, remove=True) for key in states_by_key.keys() - desired_keys]
    return DevicePlan((*removals, *additions, *updates), tracking)


def _decode_keys(status: WireGuardStatus) -> list[bytes]:
    return [decode_key(key) for key in (status.key, status.next_key) if key]


def _select_active_key(keys: Sequence[bytes], states_by_key: Mapping[bytes, PeerState]) -> bytes:
    """Return a peer's active key. During rotation, the next key is active from its first handshake."""
    active_key = keys[0]
    for key in keys[1:]:
        state, active_state = states_by_key.get(key), states_by_key.get(active_key)
        if (
            state is not None
            and state.last_handshake
            and (active_state is None or state.last_handshake >= active_state.last_handshake)
        ):
            active_key = key
    return active_key


def _update_candidates(
    tracked: PeerTracking, candidates: tuple[str, ...], state: PeerState | None, *, now: float
) -> PeerTracking:
    """Return the tracking state with new candidate endpoints, restarting the probe if they changed."""
    if candidates == tracked.candidates:
        return tracked
    if state is not None and _has_lost_address(state.endpoint, tracked.candidates, candidates):
        tracked = replace(tracked, last_received_at=0.0, is_reachable=False, state_changed_at=now)
    return replace(tracked, candidates=candidates, candidates_changed_at=now, attempts=0, last_attempt_at=0.0)


def _has_lost_address(endpoint: str, previous: Iterable[str], candidates: Iterable[str]) -> bool:
    """Return True if the host of the peer's current endpoint was dropped from its candidates.

    Packets sent there are lost. An address that was never a candidate proves nothing, nor does a different
    port, because a symmetric NAT uses one per destination.
    """
    if not endpoint:
        return False
    host = split_endpoint(endpoint)[0]
    return host in _endpoint_hosts(previous) and host not in _endpoint_hosts(candidates)


def _endpoint_hosts(endpoints: Iterable[str]) -> frozenset[str]:
    return frozenset(split_endpoint(endpoint)[0] for endpoint in endpoints)


def is_fast_probing(tracked: PeerTracking, *, now: float) -> bool:
    """Return True if an unreachable peer has candidates and is within `FAST_PROBE_PERIOD`."""
    return (
        not tracked.is_reachable
        and bool(tracked.candidates)
        and now - max(tracked.state_changed_at, tracked.candidates_changed_at) <= FAST_PROBE_PERIOD
    )


def _is_probe_due(tracked: PeerTracking, *, now: float) -> bool:
    return not tracked.last_attempt_at or now - tracked.last_attempt_at >= (
        FAST_PROBE_INTERVAL if is_fast_probing(tracked, now=now) else SLOW_PROBE_INTERVAL
    )


def _is_hole_punch_window(tracked: PeerTracking, *, now: float, wall_time: float) -> bool:
    return (
        now - tracked.candidates_changed_at < 2 * HOLE_PUNCH_DURATION
        or wall_time % HOLE_PUNCH_INTERVAL < HOLE_PUNCH_DURATION
    )


def plan_immediate_keepalives(peer_states: Iterable[PeerState]) -> Sequence[PeerChange]:
    """Return changes that make the device send a keepalive to every peer immediately.

    This is how peers learn this host's new address.
    """
    changes = []
    for state in peer_states:
        if state.endpoint and state.keepalive:
            changes.append(PeerChange(key=state.key, keepalive=0))
            # Set the endpoint again, or wireguard-go would keep using the old source address.
            changes.append(PeerChange(key=state.key, endpoint=state.endpoint, keepalive=state.keepalive))
    return changes


# -- reporting -----------------------------------------------------------------------------------------------
class ConnectivityReport(NamedTuple):
    """A node's view of its peers. See the fields of the same names in `WireGuardStatus`."""

    observed_endpoints: Mapping[str, str]
    direct_peers: tuple[int, ...]
    unreachable_peers: tuple[int, ...]


def build_connectivity_report(
    local: Peer,
    peers: Iterable[Peer],
    peer_states: Iterable[PeerState],
    tracking: Mapping[int, PeerTracking],
    *,
    expected_up: frozenset[int],
    now: float,
) -> ConnectivityReport:
    """Build this node's connectivity report. `expected_up` lists the nodes that the managers consider up."""
    states_by_key = {state.key: state for state in peer_states}
    observed, direct, unreachable = {}, [], []
    for peer in peers:
        tracked = tracking.get(peer.number)
        if tracked is None or peer.wireguard is None:
            continue
        state = states_by_key.get(_select_active_key(_decode_keys(peer.wireguard), states_by_key))
        # Only relays observe the public address of a node behind NAT.
        if (
            local.is_relay
            and tracked.is_reachable
            and not peer.wireguard.endpoints
            and state is not None
            and state.endpoint
        ):
            observed[str(peer.number)] = state.endpoint
        if not has_usable_endpoint(local, peer):
            if tracked.is_reachable and now - tracked.state_changed_at >= MIN_STABLE_SECONDS:
                direct.append(peer.number)
        elif (
            not tracked.is_reachable
            and now - tracked.state_changed_at >= MAX_MISSED_KEEPALIVES * KEEPALIVE_INTERVAL
            and peer.number in expected_up
        ):
            unreachable.append(peer.number)
    return ConnectivityReport(observed, tuple(sorted(direct)), tuple(sorted(unreachable)))


def count_reachable_peers(
    peers: Iterable[Peer], next_hops: Mapping[int, int], tracking: Mapping[int, PeerTracking]
) -> int:
    """Return the number of peers that are reachable directly or through a relay."""
    # Relays report the NATed peers they observe. Other pairs of nodes could open a port to each other.
    relayed_pairs = {
        (peer.number, int(number))
        for peer in peers
        if peer.wireguard is not None and peer.number in tracking and tracking[peer.number].is_reachable
        for number in peer.wireguard.observed_endpoints
    }
    return sum(
        tracked.is_reachable or (next_hops.get(number), number) in relayed_pairs
        for number, tracked in tracking.items()
    )
