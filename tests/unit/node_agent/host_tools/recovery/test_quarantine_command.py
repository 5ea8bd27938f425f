"""What was set aside is listed, brought back whole, or deleted: one command each, and none of them loses
anything else.
"""

import time
from pathlib import Path

from click.testing import Result

from manager.ca.authority import create_root_ca, issue_node_certificate
from node_agent.membership.init_cluster import InitialState
from node_agent.state.directory import StateDirectory
from node_agent.state.quarantine import list_quarantined_logs
from shoal_common.api.states import Role
from shoal_common.rpc.identity import create_csr, generate_private_key
from testkit.assertions import GoldenTable
from tests.unit.node_agent.host_tools.recovery.test_offline import NOW, founded, shoald

GOLDEN = GoldenTable("recovery")


def shoald_aside(root: Path, *arguments: str, given: str = "") -> Result:
    return shoald(root, "quarantine", *arguments, given=given)


def removed(root: Path, *, locked: bool = False) -> InitialState:
    """A manager that heard that it was removed from its swarm."""
    made = founded(root, locked=locked)
    folder = StateDirectory(root)
    folder.quarantine_raft_log(now=NOW)
    folder.remove_swarm_state()
    folder.close()
    return made


def test_a_removed_manager_is_the_one_that_it_was_again(tmp_path: Path) -> None:
    made = removed(tmp_path)
    listed = shoald_aside(tmp_path).output.splitlines()
    assert [line.split()[0] for line in listed] == ["NAME", "2023-11-14T22-13-20"]
    assert listed[1].split()[1:] == ["2", *listed[1].split()[2:4], "10.0.0.1:2377"]
    done = shoald_aside(tmp_path, "restore", "--advertise-addr", "10.0.0.7")
    GOLDEN.check(
        "quarantine: restored",
        done.output.replace(made.metadata.node_id, "NODE")
        .replace(made.metadata.cluster_id, "ID")
        .splitlines()[0],
    )
    assert "shoald rejoin 10.0.0.7" in done.output
    folder = StateDirectory(tmp_path)
    loaded = folder.load()
    assert loaded is not None
    assert (loaded[0].node_id, loaded[0].advertise_addr) == (made.metadata.node_id, "10.0.0.7:2377")
    folder.close()
    GOLDEN.check("quarantine: empty", shoald_aside(tmp_path).output.replace(str(tmp_path), "ROOT"))


def test_it_can_get_a_new_ca_on_the_way(tmp_path: Path) -> None:
    removed(tmp_path)
    assert "shoald rejoin --token TOKEN 10.0.0.1" in shoald_aside(tmp_path, "restore", "--new-ca").output


def test_a_log_of_before_a_rotation_needs_tokens_for_the_other_nodes(tmp_path: Path) -> None:
    """The certificate that this host had since then tells."""
    made, now = removed(tmp_path), time.time()
    root = create_root_ca(generate_private_key(), cluster_id=made.metadata.cluster_id, now=now, serial=3)
    since = issue_node_certificate(
        root, create_csr(generate_private_key()), node_id=made.metadata.node_id, role=Role.MANAGER, cluster_id=made.metadata.cluster_id,
        now=now, lifetime=3600, serial=4,
    )  # fmt: skip
    (tmp_path / "moved-away-1").mkdir()
    (tmp_path / "moved-away-1" / "node.crt").write_text(since)
    assert "shoald rejoin --token TOKEN 10.0.0.1" in shoald_aside(tmp_path, "restore").output


def test_what_the_node_holds_now_is_set_aside_in_its_turn(tmp_path: Path) -> None:
    removed(tmp_path)
    second = founded(tmp_path)
    done = shoald_aside(tmp_path, "restore")
    assert done.exit_code == 0
    [place] = list_quarantined_logs(tmp_path)
    assert f"{place.name}" in done.output
    assert second.metadata.node_id.encode() in (place / "node.json").read_bytes()


def test_a_restore_that_fails_changes_nothing(tmp_path: Path) -> None:
    made = removed(tmp_path, locked=True)
    second = founded(tmp_path)
    assert "locked" in shoald_aside(tmp_path).output
    wrong = shoald_aside(tmp_path, "restore", given="SWMKEY-1-wrong\n")
    assert (wrong.exit_code, "invalid key provided" in wrong.output) == (1, True)
    folder = StateDirectory(tmp_path)
    assert folder.load_metadata() == second.metadata
    folder.close()
    right = shoald_aside(tmp_path, "restore", given=made.bootstrap_config.unlock_key + "\n")
    assert right.exit_code == 0, right.output


def test_deleting_asks_and_says_what_goes(tmp_path: Path) -> None:
    removed(tmp_path)
    refused = shoald_aside(tmp_path, "rm", given="n\n")
    assert "services, secrets and CA key" in refused.output
    assert len(list_quarantined_logs(tmp_path)) == 1
    assert shoald_aside(tmp_path, "rm", "other", "--yes").exit_code == 1
    assert shoald_aside(tmp_path, "rm", "--yes").exit_code == 0
    assert list_quarantined_logs(tmp_path) == ()
