"""Hints for `io.shoal.*` labels that are set on the wrong kind of object.

Service labels are options, and are derived from `shoal_common.api.services.service_options`.
"""

from shoal_common.api.access.oidc_settings import OIDC_PROVIDER_LABEL
from shoal_common.api.cluster_spec import (
    ALLOW_HOST_PATHS_LABEL,
    ALLOW_PRIVILEGED_LABEL,
    SHARE_IMAGES_LABEL,
    STICKY_VOLUMES_LABEL,
    TRAEFIK_FILES_LABEL,
    TRAEFIK_LABELS,
    WEB_DEFAULTS_LABEL,
    WEB_NODES_LABEL,
)
from shoal_common.api.external_addresses import PUBLIC_ADDRESS_LABEL
from shoal_common.api.images.image_gc import IMAGE_GC_LABEL
from shoal_common.api.images.image_updates import AUTO_UPDATE_AT
from shoal_common.api.images.uploads import UPLOAD_LAYERS_LABEL, UPLOAD_NAME_LABEL
from shoal_common.api.ingress.certificates import ACME_LABELS, WEB_ADDRESS_LABEL
from shoal_common.api.ingress.dns_failover import DNS_ADOPT_LABEL, DNS_FAILOVER_LABEL, DNS_PROVIDER_LABEL
from shoal_common.api.ingress.web import CONSOLE_LABEL, TRUSTED_PROXIES_LABEL
from shoal_common.api.network.address_pools import ADDRESS_POOL_LABEL
from shoal_common.api.network.wireguard import (
    RELAY_LABEL,
    WIREGUARD_LABEL,
    WIREGUARD_MTU_LABEL,
    WIREGUARD_PORT_LABEL,
)
from shoal_common.api.node_timeouts import NODE_DOWN_AFTER_LABEL
from shoal_common.api.operations.notifications import NOTIFY_LABEL
from shoal_common.api.stacks.deployments import PROTECT_REVISIONS_LABEL
from shoal_common.api.storage.backup_settings import BACKUP_LABELS
from shoal_common.api.storage.snapshot_settings import (
    SNAPSHOT_DIR_LABEL,
    SNAPSHOT_INTERVAL_LABEL,
    SNAPSHOT_KEEP_LABEL,
    SNAPSHOT_KEY_LABEL,
)
from shoal_common.api.storage.volume_replicas import REPLICATION_LABELS
from shoal_common.api.storage.volumes import DRAIN_VOLUMES, STICKY_LABEL
from shoal_common.text.suggestion import Suggestion

DRAIN_ORDER = "io.shoal.drain-order"
DRAIN_FORCE = "io.shoal.drain-force"
"""Node label. If `true`, the current drain ignores disruption budgets. Removed when the drain ends."""
SHARED_NETWORK_LABEL = "io.shoal.shared"
"""Network label that lets the services of all teams attach."""
_NODE_LABELS = (
    DRAIN_ORDER,
    DRAIN_FORCE,
    DRAIN_VOLUMES,
    PUBLIC_ADDRESS_LABEL,
    RELAY_LABEL,
    WIREGUARD_PORT_LABEL,
)
_CLUSTER_LABELS = frozenset(
    {
        ALLOW_PRIVILEGED_LABEL,
        ALLOW_HOST_PATHS_LABEL,
        IMAGE_GC_LABEL,
        NODE_DOWN_AFTER_LABEL,
        PROTECT_REVISIONS_LABEL,
        WEB_DEFAULTS_LABEL,
        ADDRESS_POOL_LABEL,
        SHARE_IMAGES_LABEL,
        STICKY_VOLUMES_LABEL,
        TRAEFIK_FILES_LABEL,
        TRAEFIK_LABELS,
        NOTIFY_LABEL,
        OIDC_PROVIDER_LABEL,
        WIREGUARD_LABEL,
        WIREGUARD_MTU_LABEL,
        AUTO_UPDATE_AT,
        CONSOLE_LABEL,
        WEB_ADDRESS_LABEL,
        TRUSTED_PROXIES_LABEL,
        WEB_NODES_LABEL,
        SNAPSHOT_INTERVAL_LABEL,
        SNAPSHOT_DIR_LABEL,
        SNAPSHOT_KEEP_LABEL,
        SNAPSHOT_KEY_LABEL,
        DNS_ADOPT_LABEL,
        DNS_FAILOVER_LABEL,
        DNS_PROVIDER_LABEL,
        *ACME_LABELS,
        *BACKUP_LABELS,
    }
)


def misplaced_label_hint(label: str, value: str) -> str:
    """Return a hint that names the kind of object the label applies to, and how to set it there.

    Returns an empty string for service labels and unknown labels.
    """
    assignment = f"{label}={value}"
    if label == STICKY_LABEL or label in REPLICATION_LABELS:
        return (
            f"is a volume label. Set it with `--mount ...,volume-label={assignment}`, or in a stack file "
            "under `volumes: {NAME: {labels: ...}}`"
        )
    if label == SHARED_NETWORK_LABEL:
        create = Suggestion("network create --driver overlay --label", assignment, "NAME")
        return f"is a network label. Set it with `{create}`"
    if label in _NODE_LABELS:
        return f"is a node label. Set it with `{Suggestion('node update --label-add', assignment, 'NODE')}`"
    if label in (UPLOAD_NAME_LABEL, UPLOAD_LAYERS_LABEL):
        return "is an image label, which a manager sets when it receives an upload"
    if label in _CLUSTER_LABELS:
        return "is a swarm setting. See `shoal swarm update --help`"
    return ""
