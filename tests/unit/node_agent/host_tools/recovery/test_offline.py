"""A state folder is worked on only while no daemon has it, and only if what is asked makes sense there."""

import os
import re
from pathlib import Path

from click.testing import CliRunner, Result
from msgspec.structs import replace

from manager.raft.core.entries import Command
from manager.raft.open_storage import open_storage
from manager.recovery.recovery import replay_log
from node_agent.main import main
from node_agent.membership.init_cluster import InitialState, build_initial_state, write_initial_state
from node_agent.state.directory import StateDirectory
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.changes import ChangeSet, Put, encode_entry
from shoal_common.api.cluster_spec import ClusterSpec, EncryptionConfig
from shoal_common.api.operations.membership import InitRequest
from shoal_common.api.states import Role
from shoal_common.rpc.identity import parse_certificate
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("recovery")

NOW = 1_700_000_000 * 10**9


def founded(root: Path, *, locked: bool = False) -> InitialState:
    folder = StateDirectory(root)
    spec = ClusterSpec(encryption_config=EncryptionConfig(auto_lock_managers=locked))
    made = build_initial_state(
        InitRequest(spec=spec),
        listen="0.0.0.0:2377",
        advertise="10.0.0.1:2377",
        data_path="10.0.0.1",
        subnets=(),
        now=NOW,
    )
    write_initial_state(folder, made)
    folder.close()
    return made


def shoald(root: Path, command: str, *arguments: str, given: str = "") -> Result:
    return CliRunner().invoke(
        main, ["--config-file", "/dev/null", "--data-root", str(root), command, *arguments], input=given
    )


def test_a_forced_cluster_has_its_state_a_new_address_and_a_fresh_certificate(tmp_path: Path) -> None:
    made = founded(tmp_path)
    done = shoald(tmp_path, "force-new-cluster", "--advertise-addr", "10.0.0.7")
    assert done.exit_code == 0
    GOLDEN.check(
        "forced new cluster",
        done.output.replace(made.metadata.node_id, "NODE")
        .replace(made.metadata.cluster_id, "ID")
        .splitlines()[0],
    )
    folder = StateDirectory(tmp_path)
    loaded = folder.load()
    assert loaded is not None
    node, identity = loaded
    assert (node.node_id, node.cluster_id, node.advertise_addr) == (
        made.metadata.node_id,
        made.metadata.cluster_id,
        "10.0.0.7:2377",
    )
    assert parse_certificate(identity.certificate).role is Role.MANAGER
    assert identity.certificate != made.identity.certificate
    storage = open_storage(
        folder.raft_dir, key=folder.keys.ensure_log_key(os.urandom(32)), cluster=node.cluster_id
    )
    snapshot = replay_log(storage)
    storage.close()
    assert snapshot.nodes[node.node_id].member is not None
    assert snapshot.nodes[node.node_id].member.addr == "10.0.0.7:2377"  # type: ignore[union-attr]
    folder.close()


def test_a_forced_cluster_gets_a_new_ca_and_says_how_the_others_come_back(tmp_path: Path) -> None:
    made = founded(tmp_path)
    done = shoald(tmp_path, "force-new-cluster", "--new-ca")
    assert (done.exit_code, "shoald rejoin --token TOKEN 10.0.0.1" in done.output) == (0, True)
    folder = StateDirectory(tmp_path)
    loaded = folder.load()
    assert loaded is not None
    assert loaded[1].roots != made.identity.roots
    folder.close()


def test_a_locked_manager_asks_for_its_key(tmp_path: Path) -> None:
    made = founded(tmp_path, locked=True)
    wrong = shoald(tmp_path, "force-new-cluster", given="SWMKEY-1-wrong\n")
    assert (wrong.exit_code, "invalid key provided" in wrong.output) == (1, True)
    right = shoald(tmp_path, "force-new-cluster", given=made.bootstrap_config.unlock_key + "\n")
    assert right.exit_code == 0, right.output
    assert made.bootstrap_config.unlock_key not in right.output
    folder = StateDirectory(tmp_path)
    assert folder.keys.is_locked
    folder.close()


def test_a_folder_outside_of_any_swarm_and_one_in_use_are_refused(tmp_path: Path) -> None:
    for command, *arguments in (("force-new-cluster",), ("rejoin", "10.0.0.1")):
        GOLDEN.check(
            f"{command}: not in a swarm",
            shoald(tmp_path, command, *arguments).output.replace(str(tmp_path), "ROOT"),
        )
    folder = StateDirectory(tmp_path)
    refused = shoald(tmp_path, "force-new-cluster")
    assert refused.exit_code == 1
    assert re.search(f"{tmp_path} .*another shoald", refused.output)
    folder.close()


def test_a_node_is_told_where_its_managers_are(tmp_path: Path, closed: str) -> None:
    founded(tmp_path)
    other = closed.replace("127.0.0.1", "localhost")
    assert shoald(tmp_path, "rejoin", closed, other).exit_code == 0
    folder = StateDirectory(tmp_path)
    known = folder.load_metadata()
    assert known is not None
    assert known.managers == (ManagerAddr(node_id="", addr=closed), ManagerAddr(node_id="", addr=other))
    folder.close()


def test_a_node_whose_address_changed_says_the_new_one_and_keeps_its_managers(
    tmp_path: Path, closed: str
) -> None:
    founded(tmp_path)
    assert shoald(tmp_path, "rejoin", closed).exit_code == 0
    done = shoald(tmp_path, "rejoin", "--advertise-addr", "10.0.0.44")
    assert done.exit_code == 0
    GOLDEN.check("rejoin: address is not local", done.output.splitlines()[-1])
    folder = StateDirectory(tmp_path)
    known = folder.load_metadata()
    assert known is not None
    assert (known.advertise_addr, known.data_path_addr, known.listen_addr) == (
        "10.0.0.44:2377",
        "10.0.0.44",
        "0.0.0.0:2377",
    )
    assert known.managers == (ManagerAddr(node_id="", addr=closed),)
    folder.close()
    GOLDEN.check("rejoin: no address", shoald(tmp_path, "rejoin").output)


def test_a_certificate_that_only_an_external_ca_could_replace_is_refused_before_anything_is_written(
    tmp_path: Path,
) -> None:
    """It ended long ago, and the swarm names no CA any more: the new cluster could not talk to anybody."""
    made = founded(tmp_path)
    folder = StateDirectory(tmp_path)
    storage = open_storage(
        folder.raft_dir, key=folder.keys.ensure_log_key(os.urandom(32)), cluster=made.metadata.cluster_id
    )
    stored, cluster = storage.load(), replay_log(storage).cluster
    assert cluster is not None
    outside = Put(object=replace(cluster, root_ca=replace(cluster.root_ca, key=b"")), base=cluster.version)
    index = stored.base_index + len(stored.entries) + 1
    entry = Command(
        index=index, term=stored.hard.term, payload=encode_entry(ChangeSet(at=1, changes=(outside,)))
    )
    storage.write(stored.hard, (entry,), index)
    storage.sync()
    storage.close()
    folder.close()
    refused = shoald(tmp_path, "force-new-cluster")
    assert (
        refused.exit_code,
        "expired" in refused.output,
        "force-new-cluster --new-ca" in refused.output,
    ) == (1, True, True)
    assert shoald(tmp_path, "force-new-cluster", "--new-ca").exit_code == 0
