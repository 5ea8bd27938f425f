"""Initial change set of a new cluster. Pure: callers supply IDs, keys and timestamps."""

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from manager.ca.authority import CAKeyPair
from shoal_common.api.access.root_ca import JoinTokens, RootCA
from shoal_common.api.changes import Change, Put
from shoal_common.api.cluster_spec import WEB_DEFAULTS_LABEL, ClusterSpec
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.ids import Id
from shoal_common.api.images.image_gc import IMAGE_GC_LABEL
from shoal_common.api.network.wireguard import LEGACY_WIREGUARD_PORT, WIREGUARD_PORT, WireGuardStatus
from shoal_common.api.objects import Cluster, Network, Node, NodeStatus, RaftMember
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import NetworkSpec, NodeSpec
from shoal_common.api.stacks.deployments import PROTECT_REVISIONS_LABEL
from shoal_common.api.states import Availability, Role
from shoal_common.rpc.tokens import JoinToken, ca_digest


class BootstrapConfig(Struct, frozen=True, kw_only=True):
    """Parameters of `swarm init`."""

    cluster_id: Id
    node_id: Id
    ingress_id: Id
    root: CAKeyPair
    worker_secret: str
    manager_secret: str
    addr: str
    """host:port of the first manager."""
    data_path_addr: str
    spec: ClusterSpec = ClusterSpec()
    availability: Availability = Availability.ACTIVE
    default_addr_pool: tuple[str, ...] = ("10.0.0.0/8",)
    subnet_size: int = 24
    data_path_port: int = 4789
    subnets: tuple[str, ...] = ()
    """Subnets of the bootstrap host, or of all hosts when adopting a swarm.

    Needed because the first subnet is allocated before any node reports its own.
    """
    feature_level: int = FEATURE_LEVEL
    unlock_key: str = ""
    """Set if autolock is enabled at bootstrap."""
    wireguard: str = ""
    """WireGuard mesh subnet, or empty if disabled. `addr` is node 1's address in this subnet."""
    tunnel: WireGuardStatus | None = None
    """WireGuard interface of the first node."""


def with_initial_settings(spec: ClusterSpec) -> ClusterSpec:
    """Add the settings that are on in a new cluster, but not in an upgraded, adopted or restored one."""
    defaults = dict.fromkeys((IMAGE_GC_LABEL, PROTECT_REVISIONS_LABEL, WEB_DEFAULTS_LABEL), "true")
    return replace(spec, labels={**defaults, **spec.labels})


def build_bootstrap_changes(config: BootstrapConfig) -> Sequence[Change]:
    """Build the first Raft log entry: the cluster with its CA, the first manager and the ingress network."""
    # Tokens embed the root CA digest, so a joining node can verify the manager before sending the secret.
    digest = ca_digest(config.root.certificate)
    cluster = Cluster(
        id=config.cluster_id,
        spec=config.spec,
        root_ca=RootCA(cert=config.root.certificate, key=config.root.key.encode()),
        join_tokens=JoinTokens(
            worker=str(JoinToken(digest, config.worker_secret)),
            manager=str(JoinToken(digest, config.manager_secret)),
        ),
        default_addr_pool=config.default_addr_pool,
        subnet_size=config.subnet_size,
        data_path_port=config.data_path_port,
        feature_level=config.feature_level,
        unlock_key=config.unlock_key,
        last_forced_rotation=config.spec.ca_config.force_rotate,
        wireguard=config.wireguard,
        wireguard_port=WIREGUARD_PORT if config.wireguard else LEGACY_WIREGUARD_PORT,
        wireguard_encrypts=bool(config.wireguard),
    )
    node = Node(
        id=config.node_id,
        spec=NodeSpec(role=Role.MANAGER, availability=config.availability),
        # Set before the first session, so the allocator keeps the ingress network off the host's subnets.
        description=NodeDescription(
            subnets=config.subnets, feature_level=config.feature_level, wireguard=config.tunnel
        ),
        number=1 if config.wireguard else 0,
        status=NodeStatus(addr=config.addr.rpartition(":")[0]),
        certified_role=Role.MANAGER,
        data_path_addr=config.data_path_addr,
        member=RaftMember(addr=config.addr),
    )
    ingress = Network(
        id=config.ingress_id,
        spec=NetworkSpec(name="ingress", driver="overlay", scope="swarm", ingress=True),
    )
    return (Put(object=cluster), Put(object=node), Put(object=ingress))
