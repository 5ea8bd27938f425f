"""All the code that only a manager needs: `manager/`, its node component and its API handlers.

`manager_loader` imports this module, and with it the whole unit. Modules that workers load too import these
names inside functions that run only after that.
"""

from manager.access.teams.scope import get_teams
from manager.allocator.capacity import iter_utilization_warnings
from manager.ca.user_ca import get_user_ca, issue_server_certificate
from manager.deployments.images import ImageIndex
from manager.raft.core.log import LogRolledBack
from manager.store.frames import encode as snapshot_frames
from manager.store.manifest import build_manifest
from manager.store.volumes import filter_sticky_volumes
from node_agent.docker_api.resources.swarm import issuer_info
from node_agent.docker_api.resources.views import cluster_to_json
from node_agent.listeners.manager_api import install_manager_api
from node_agent.membership.init_cluster import force_new_cluster, init_cluster, preview_restore
from node_agent.membership.manager_component import run_manager
from node_agent.membership.rebuild import rebuild_identity
from node_agent.membership.restore_cluster import list_saved_states
from node_agent.snapshots.files import SnapshotDirectory
from shoal_common.api import commands
from shoal_common.api.storage.snapshot_archive import encode_archive

__all__ = [
    "ImageIndex",
    "LogRolledBack",
    "SnapshotDirectory",
    "build_manifest",
    "cluster_to_json",
    "commands",
    "encode_archive",
    "filter_sticky_volumes",
    "force_new_cluster",
    "get_teams",
    "get_user_ca",
    "init_cluster",
    "install_manager_api",
    "issue_server_certificate",
    "issuer_info",
    "iter_utilization_warnings",
    "list_saved_states",
    "preview_restore",
    "rebuild_identity",
    "run_manager",
    "snapshot_frames",
]
