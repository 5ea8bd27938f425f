"""Makes a state folder what it is after months: the certificate that its node has ended long ago.

No daemon uses the folder meanwhile.
"""

import time

from manager.ca.authority import CAKeyPair, issue_node_certificate
from manager.ca.trust import get_issuing_ca
from manager.raft.open_storage import open_storage
from manager.recovery.recovery import replay_log, require_cluster
from node_agent.state.directory import StateDirectory
from shoal_common.api.specs import SECOND
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key, parse_certificate
from testkit.cluster_rig import Daemon

LIFETIME = 90 * 86400.0


def authority_of(manager: Daemon) -> CAKeyPair:
    """The swarm's CA, as a manager's log holds it."""
    folder = StateDirectory(manager.folder / "data")
    node = folder.load_metadata()
    assert node is not None
    storage = open_storage(folder.raft_dir, key=folder.keys.ensure_log_key(b""), cluster=node.cluster_id)
    try:
        return get_issuing_ca(require_cluster(replay_log(storage)))
    finally:
        storage.close()
        folder.close()


def age(daemon: Daemon, authority: CAKeyPair, *, days: float) -> None:
    """Its certificate was issued so many days ago."""
    folder = StateDirectory(daemon.folder / "data")
    loaded = folder.load()
    assert loaded is not None
    said, key = parse_certificate(loaded[1].certificate), generate_private_key()
    certificate = issue_node_certificate(
        authority, create_csr(key), node_id=said.node_id, role=said.role, cluster_id=said.cluster_id,
        now=time.time_ns() / SECOND - days * 86400, lifetime=LIFETIME, serial=1,
    )  # fmt: skip
    folder.save_identity(Identity(key=key, certificate=certificate, roots=loaded[1].roots))
    folder.close()
