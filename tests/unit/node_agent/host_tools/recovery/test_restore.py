"""From a saved snapshot comes a cluster of one manager with the same state, identity and CA."""

import datetime
import shutil
from pathlib import Path

import pyrage
import pytest
from cryptography import x509
from msgspec.structs import replace

from manager.ca.authority import CAKeyPair, create_root_ca, issue_node_certificate
from manager.ca.bootstrap import BootstrapConfig, build_bootstrap_changes
from manager.raft.open_storage import open_storage
from manager.recovery.recovery import replay_log
from manager.store import frames
from manager.store.apply import apply_change_set
from manager.store.manifest import build_manifest
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.host_tools.recovery.restore import (
    PEERS_UNCHECKED_WARNING,
    RESTORE_INDEX_GAP,
    RestoreTarget,
    bootstrap_from_snapshot,
    read_archive,
    read_saved_identity,
    restore_cluster,
)
from node_agent.state.directory import StateDirectory
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.cluster_spec import ExternalCA
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, NotFound
from shoal_common.api.ids import id_from_bytes
from shoal_common.api.objects import Secret
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import SECOND, SecretSpec
from shoal_common.api.states import NodeState, Role
from shoal_common.api.storage.snapshot_archive import CorruptArchive, encode_archive
from shoal_common.formats import age
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key, parse_certificate
from shoal_common.rpc.tokens import ca_digest, parse_join_token
from testkit.assertions import raises_code
from testkit.fakes.memory_raft import MemoryStorage
from testkit.snapshots import apply_changes

CLUSTER, MANAGER, INGRESS, SECRET, NEW = (id_from_bytes(bytes([number]) * 16) for number in range(1, 6))
AT = datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)
NOW = int(AT.timestamp()) * SECOND
HERE = RestoreTarget(listen="0.0.0.0:2377", advertise="10.0.0.7:2377", data_path="10.0.0.7")


@pytest.fixture(scope="module")
def authority() -> CAKeyPair:
    return create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=NOW / SECOND, serial=1)


def state(authority: CAKeyPair) -> Snapshot:
    founding = BootstrapConfig(
        cluster_id=CLUSTER,
        node_id=MANAGER,
        ingress_id=INGRESS,
        root=authority,
        worker_secret="w" * 25,
        manager_secret="m" * 25,
        addr="10.0.0.1:2377",
        data_path_addr="10.0.0.1",
    )
    secret = Put(object=Secret(id=SECRET, spec=SecretSpec(name="password", data=b"hunter2")))
    snapshot = apply_changes(EMPTY_SNAPSHOT, *build_bootstrap_changes(founding), secret)
    named = described(snapshot, hostname="m1")
    snapshot, refusal = apply_change_set(snapshot, 2, ChangeSet(at=2, changes=(named,)))
    assert refusal is None
    return snapshot


def described(snapshot: Snapshot, *, hostname: str) -> Put:
    node = snapshot.nodes[MANAGER]
    return Put(object=replace(node, description=NodeDescription(hostname=hostname)), base=node.version)


def saved(snapshot: Snapshot, path: Path) -> Path:
    assert snapshot.cluster is not None
    path.write_bytes(
        b"".join(
            encode_archive(
                build_manifest(snapshot, snapshot.cluster, product="0.1.0", created_at=AT),
                frames.encode(snapshot),
            )
        )
    )
    return path


def test_the_file_says_what_is_in_it(authority: CAKeyPair, tmp_path: Path) -> None:
    manifest, _, then = read_archive(saved(state(authority), tmp_path / "file"))
    assert (manifest.cluster_id, manifest.created, manifest.raft_index) == (
        CLUSTER,
        "2026-01-02T00:00:00Z",
        2,
    )
    assert manifest.counts == {
        "managers": 1,
        "workers": 0,
        "services": 0,
        "tasks": 0,
        "networks": 1,
        "secrets": 1,
        "configs": 0,
    }
    assert then.secrets[SECRET].spec.data == b"hunter2"


def test_the_state_comes_back_ahead_of_all_that_was_said_since(authority: CAKeyPair) -> None:
    snapshot, disk = state(authority), MemoryStorage()
    bootstrap_from_snapshot(disk, snapshot, list(frames.encode(snapshot)), node_id=NEW, target=HERE, at=NOW)
    then = replay_log(disk)
    assert then.version == snapshot.version + RESTORE_INDEX_GAP + 2
    assert then.secrets == snapshot.secrets
    assert then.cluster is not None
    assert (then.cluster.join_tokens, then.cluster.root_ca) == (
        snapshot.cluster.join_tokens,
        snapshot.cluster.root_ca,
    )  # type: ignore[union-attr]
    assert (then.nodes[MANAGER].status.state, then.nodes[MANAGER].spec.role) == (NodeState.DOWN, Role.WORKER)
    assert then.nodes[NEW].member is not None
    assert disk.load().snapshot.configuration.voters == (NEW,)


def test_the_new_manager_has_a_certificate_of_the_same_authority(
    authority: CAKeyPair, tmp_path: Path
) -> None:
    folder = StateDirectory(tmp_path / "data")
    node = restore_cluster(folder, saved(state(authority), tmp_path / "file"), HERE, now=NOW)
    loaded = folder.load()
    assert loaded is not None
    assert loaded[0] == node
    said = parse_certificate(loaded[1].certificate)
    assert (said.node_id, said.cluster_id, said.role) == (node.node_id, CLUSTER, Role.MANAGER)
    assert node.node_id not in {MANAGER, ""}
    certificate = x509.load_pem_x509_certificate(loaded[1].certificate.encode())
    certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(authority.certificate.encode()))
    folder.close()


def test_it_can_be_one_of_the_nodes_again(authority: CAKeyPair, tmp_path: Path) -> None:
    folder = StateDirectory(tmp_path / "data")
    place = RestoreTarget(listen=HERE.listen, advertise=HERE.advertise, data_path=HERE.data_path, node="m1")
    assert (
        restore_cluster(folder, saved(state(authority), tmp_path / "file"), place, now=NOW).node_id == MANAGER
    )
    folder.close()


def test_a_folder_in_use_a_missing_file_and_a_damaged_one_are_refused(
    authority: CAKeyPair, tmp_path: Path
) -> None:
    folder, file = StateDirectory(tmp_path / "data"), saved(state(authority), tmp_path / "file")
    with raises_code(NotFound, "not_found", kind="snapshot"):
        restore_cluster(folder, tmp_path / "none", HERE, now=NOW)
    (tmp_path / "cut").write_bytes(file.read_bytes()[:-1])
    with raises_code(CorruptArchive, "snapshot_truncated"):
        restore_cluster(folder, tmp_path / "cut", HERE, now=NOW)
    with pytest.raises(NotFound):
        restore_cluster(
            folder,
            file,
            RestoreTarget(listen="", advertise="10.0.0.7:2377", data_path="", node="nobody"),
            now=NOW,
        )
    assert folder.load() is None
    restore_cluster(folder, file, HERE, now=NOW)
    with raises_code(FailedPrecondition, "already_in_swarm"):
        restore_cluster(folder, file, HERE, now=NOW)
    folder.close()


def test_a_sealed_snapshot_is_restored_by_the_owner_of_the_key(authority: CAKeyPair, tmp_path: Path) -> None:
    key, plain = pyrage.x25519.Identity.generate(), saved(state(authority), tmp_path / "plain")
    (tmp_path / "key").write_text(str(key))
    with (tmp_path / "sealed").open("wb") as file:
        age.encrypt_stream([plain.read_bytes()], file, age.parse_recipients(str(key.to_public())))
    for path in (plain, tmp_path / "sealed"):
        assert read_archive(path, [tmp_path / "key"])[2].secrets[SECRET].spec.data == b"hunter2"
    with raises_code(CorruptArchive, "snapshot_encrypted"):
        read_archive(tmp_path / "sealed")


# -- an external CA ------------------------------------------------------------------------------------------
def saved_without_ca_key(authority: CAKeyPair, path: Path) -> tuple[Snapshot, Path]:
    """The state of a swarm whose CA is external."""
    snapshot = state(authority)
    assert snapshot.cluster is not None
    external = ExternalCA(protocol="cfssl", url="https://ca.example/sign")
    spec = replace(
        snapshot.cluster.spec, ca_config=replace(snapshot.cluster.spec.ca_config, external_cas=(external,))
    )
    without = replace(snapshot.cluster, spec=spec, root_ca=replace(snapshot.cluster.root_ca, key=b""))
    snapshot, refusal = apply_change_set(
        snapshot, 3, ChangeSet(at=3, changes=(Put(object=without, base=without.version),))
    )
    assert refusal is None
    return snapshot, saved(snapshot, path)


def test_a_swarm_with_an_external_ca_gets_one_of_its_own(authority: CAKeyPair, tmp_path: Path) -> None:
    snapshot, file = saved_without_ca_key(authority, tmp_path / "file")
    assert not read_archive(file)[0].has_ca_key
    folder = StateDirectory(tmp_path / "data")
    with pytest.raises(FailedPrecondition, match=r"external CA.*`shoald recover`.*--new-ca"):
        restore_cluster(folder, file, HERE, now=NOW)
    said: list[str] = []
    restore_cluster(folder, file, HERE, now=NOW, new_ca=True, report=said.append)
    assert PEERS_UNCHECKED_WARNING in said
    loaded = folder.load()
    assert loaded is not None
    then = stored(folder)
    assert then.cluster is not None
    assert snapshot.cluster is not None
    assert then.cluster.root_ca.key
    assert then.cluster.spec.ca_config.external_cas == ()
    assert loaded[1].roots == then.cluster.root_ca.cert != authority.certificate
    x509.load_pem_x509_certificate(loaded[1].certificate.encode()).verify_directly_issued_by(
        x509.load_pem_x509_certificate(then.cluster.root_ca.cert.encode())
    )
    token = parse_join_token(then.cluster.join_tokens.worker)
    assert (token.digest, token.secret) == (ca_digest(then.cluster.root_ca.cert), "w" * 25)
    folder.close()


def test_a_lost_managers_certificate_brings_a_swarm_with_an_external_ca_back(
    authority: CAKeyPair, tmp_path: Path
) -> None:
    """The other nodes trust it, so they find the swarm as after any other restore."""
    _, file = saved_without_ca_key(authority, tmp_path / "file")
    former = StateDirectory(tmp_path / "former")
    key = generate_private_key()
    about = {"cluster_id": CLUSTER, "now": NOW / SECOND, "lifetime": 86400.0, "serial": 3}
    own = issue_node_certificate(authority, create_csr(key), node_id=MANAGER, role=Role.MANAGER, **about)  # type: ignore[arg-type]
    former.save_identity(Identity(key=key, certificate=own, roots=authority.certificate))
    folder = StateDirectory(tmp_path / "data")
    shutil.copytree(former.swarm_dir, folder.root / "swarm.before")
    with pytest.raises(FailedPrecondition, match=r"`--certificate \S+/swarm\.before`"):
        restore_cluster(folder, file, HERE, now=NOW)
    read = read_saved_identity(former.swarm_dir, lambda: "")
    with raises_code(InvalidArgument, "certificate_expired"):
        restore_cluster(folder, file, HERE, now=NOW + 2 * 86400 * SECOND, manager_identity=read)
    node = restore_cluster(folder, file, HERE, now=NOW, manager_identity=read)
    loaded = folder.load()
    assert loaded is not None
    assert (node.node_id, loaded[1].certificate) == (MANAGER, own)
    with raises_code(NotFound, "not_found", kind="certificate"):
        read_saved_identity(tmp_path, lambda: "")
    folder.close()
    former.close()


def stored(folder: StateDirectory) -> Snapshot:
    storage = open_storage(folder.raft_dir, key=folder.keys.ensure_log_key(bytes(32)), cluster=CLUSTER)
    try:
        return replay_log(storage)
    finally:
        storage.close()
