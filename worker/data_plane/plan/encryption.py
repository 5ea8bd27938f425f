"""Control messages between the daemon and the encryption helper."""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import DataKey
from shoal_common.api.values import Value
from worker.data_plane.plan.shards import diff_maps, to_dict

PROTOCOL = 1
PACKET_OVERHEAD = 32
"""Header and authentication tag of an encrypted packet (see `crypt.packets`)."""
UDP_HEADERS = 28
"""IPv4 and UDP headers."""
FRAME_OVERHEAD = 28
"""Per-frame bytes outside the task's MTU: the VNI, the 10-byte virtio-net header and the Ethernet header."""
ENCRYPTED_OVERHEAD = UDP_HEADERS + PACKET_OVERHEAD + FRAME_OVERHEAD


def get_crypt_port(vxlan_port: int) -> int:
    """Return the UDP port for encrypted traffic. The kernel owns the VXLAN port, so this is the next one."""
    return vxlan_port + 1


class CryptNode(Value, frozen=True, kw_only=True):
    """An endpoint of an encrypted node-to-node connection."""

    node_id: Id
    number: int
    address: str
    """The node's data path address. For the local node, empty means all host addresses."""


class EncryptedNetwork(Value, frozen=True, kw_only=True):
    """An encrypted overlay network on this node."""

    network_id: Id
    device: str
    """The network's TAP device, which the daemon has created and attached to the bridge."""
    vni: int
    entries: Mapping[str, str] = {}
    """Maps each remote address to its node's data path address."""


class CryptPlan(Value, frozen=True, kw_only=True, tag="plan"):
    """The complete configuration of the encryption helper, which replaces the previous one."""

    local_node: CryptNode = msgspec.field(name="Me")
    port: int
    """The cluster-wide UDP port."""
    mtu: int
    """The underlay MTU."""
    peers: tuple[CryptNode, ...] = ()
    networks: tuple[EncryptedNetwork, ...] = ()
    keys: tuple[DataKey, ...] | None = None
    """None keeps the current keys. Neither process writes keys to disk."""


class EntryChanges(Value, frozen=True, kw_only=True, tag="entries"):
    """Changes to nothing but `EncryptedNetwork.entries`. The response is empty if they were applied."""

    by_vni: Mapping[int, Mapping[str, str]]
    """An empty node address removes the entry."""


def diff_entries(before: CryptPlan, after: CryptPlan) -> EntryChanges | None:
    """Return the changes, or None if the plans differ in more than their entries."""
    if _strip_entries(before) != _strip_entries(after):
        return None
    by_vni = {}
    for old, new in zip(before.networks, after.networks, strict=True):
        changed, removed = diff_maps(old.entries, new.entries)
        by_vni[new.vni] = changed | dict.fromkeys(removed, "")
    return EntryChanges(by_vni=by_vni)


def _strip_entries(plan: CryptPlan) -> CryptPlan:
    return replace(plan, networks=tuple(replace(network, entries={}) for network in plan.networks))


def to_encodable(plan: CryptPlan) -> CryptPlan:
    """Return a copy whose entries are plain dicts, which msgspec can encode."""
    networks = (replace(network, entries=to_dict(network.entries)) for network in plan.networks)
    return replace(plan, networks=tuple(networks))


class CryptReport(msgspec.Struct, frozen=True, kw_only=True):
    """The helper's response, sent after a plan has taken effect."""

    errors: Mapping[Id, str] = msgspec.field(default={}, name="refused")
    """Error messages for networks whose device is unusable."""
    unreachable: tuple[Id, ...] = msgspec.field(default=(), name="silent")
    """Nodes that have not responded to a handshake. Packets to them are dropped."""
    keys: tuple[int, ...] = ()
    """IDs of the keys that the helper holds."""
    counts: Mapping[str, int] = {}
    """Frame counters: `sealed` (encrypted), `opened` (decrypted), and drops by reason."""
    accepts_changes: bool = False
    """True if the helper understands `EntryChanges`. An upgrade does not replace a running helper."""
