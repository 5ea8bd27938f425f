"""`shoald recover` says what happened, and each command that it prints does what it says: the tests type
them.

The state folders are real ones. The other managers are at an address of this host where no program listens.
"""

import datetime
import re
import shlex
import shutil
import time
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from manager.ca.authority import issue_node_certificate
from manager.raft.core.entries import Command
from manager.raft.open_storage import open_storage
from manager.recovery.recovery import replay_log
from manager.store import frames
from manager.store.manifest import build_manifest
from node_agent.host_tools.recovery.advice import diagnose_recovery
from node_agent.host_tools.recovery.advice_model import START_COMMAND
from node_agent.host_tools.recovery.inventory import (
    STATE_NOT_LOADED,
    LocalLog,
    RecoveryInventory,
    SavedSnapshot,
)
from node_agent.host_tools.recovery.recover_command import format_report
from node_agent.membership.init_cluster import InitialState, build_initial_state, write_initial_state
from node_agent.state.directory import NodeMetadata, StateDirectory
from shoal_common.aio.clock import SystemClock
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.changes import Change, ChangeSet, Put, encode_entry
from shoal_common.api.cluster_spec import ClusterSpec, EncryptionConfig
from shoal_common.api.contracts import ManagerReport, ObjectSummary
from shoal_common.api.errors import Fenced, Forbidden, NodeRemoved, NoLeader, ShoalError, Unavailable
from shoal_common.api.ids import id_from_bytes
from shoal_common.api.objects import Config, Node, RaftMember
from shoal_common.api.operations.membership import InitRequest
from shoal_common.api.operations.recoveries import Recovery
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import ConfigSpec, NodeSpec
from shoal_common.api.states import Kind, Role
from shoal_common.api.storage.snapshot_archive import encode_archive
from shoal_common.rpc.client import RpcError
from shoal_common.rpc.identity import create_csr, generate_private_key
from testkit.assertions import GoldenTable
from tests.unit.node_agent.host_tools.recovery.test_offline import shoald
from worker.tasks.journal import Journal

GOLDEN = GoldenTable("recovery")


def founded(root: Path, address: str, *others: str, locked: bool = False) -> InitialState:
    """A manager that does not run, in a swarm with these other managers."""
    state = StateDirectory(root)
    spec = ClusterSpec(encryption_config=EncryptionConfig(auto_lock_managers=locked))
    made = build_initial_state(
        InitRequest(spec=spec),
        listen="127.0.0.1:2377",
        advertise=address,
        data_path="127.0.0.1",
        subnets=(),
        now=time.time_ns(),
    )
    write_initial_state(state, made)
    members = [
        Node(
            id=id_from_bytes(name.encode().ljust(16)),
            spec=NodeSpec(role=Role.MANAGER),
            description=NodeDescription(hostname=name),
            member=RaftMember(addr=address.replace("127.0.0.1", "localhost")),
        )
        for name in others
    ]
    state.close()
    if members:
        add(root, *(Put(object=one) for one in members))
    return made


def add(root: Path, *changes: Change) -> None:
    """To the log of a manager that does not run."""
    state = StateDirectory(root)
    node = state.load_metadata()
    assert node is not None
    storage = open_storage(state.raft_dir, key=state.keys.ensure_log_key(bytes(32)), cluster=node.cluster_id)
    stored = storage.load()
    index = stored.base_index + len(stored.entries) + 1
    entry = Command(
        index=index, term=stored.hard.term, payload=encode_entry(ChangeSet(at=1, changes=changes))
    )
    storage.write(stored.hard, (entry,), index)
    storage.sync()
    storage.close()
    state.close()


def config(name: str) -> Put:
    return Put(
        object=Config(id=id_from_bytes(name.encode().ljust(16)), spec=ConfigSpec(name=name, data=b"x"))
    )


def recover(root: Path, *flags: str, given: str = "") -> str:
    said = shoald(root, "recover", "--snapshots", str(root.parent / "saved"), *flags, given=given)
    assert said.exit_code == 0, said.output
    return said.output


def headline(report: str) -> str:
    """Return the report's diagnosis: the first line after the inventory."""
    return report.split("\n\n")[1].splitlines()[0]


def type_all(root: Path, said: str) -> list[str]:
    """Type what is to be typed on this host, but for what starts and stops daemons; returns all that was
    printed to be typed.
    """
    commands = [line[4:] for line in said.splitlines() if line.startswith("    ")]
    for command in commands:
        words = shlex.split(command)
        if words[0] == "mv":
            shutil.move(words[1], words[2])
        elif (
            words[:3] == ["shoald", "--data-root", str(root)]
            and words[3] != "recover"
            and "ADDRESS..." not in words
        ):
            done = shoald(root, *words[3:])
            assert done.exit_code == 0, (command, done.output)
    return commands


def configs(root: Path) -> set[str]:
    state = StateDirectory(root)
    node = state.load_metadata()
    assert node is not None
    storage = open_storage(state.raft_dir, key=state.keys.ensure_log_key(bytes(32)), cluster=node.cluster_id)
    snapshot = replay_log(storage)
    storage.close()
    state.close()
    return {one.spec.name for one in snapshot.configs.values()}


def test_the_only_manager_has_to_be_started_and_nothing_else(tmp_path: Path, closed: str) -> None:
    founded(tmp_path / "data", closed)
    said = recover(tmp_path / "data")
    GOLDEN.check("only manager", headline(said))
    assert type_all(tmp_path / "data", said) == ["systemctl start shoald"]


@pytest.mark.slow
def test_too_few_managers_are_started_first_and_forced_if_they_are_gone(tmp_path: Path, closed: str) -> None:
    root = tmp_path / "data"
    founded(root, closed, "m2", "m3")
    said = recover(root)
    GOLDEN.check("no quorum", headline(said))
    assert said.index("systemctl start shoald") < said.index("force-new-cluster")
    GOLDEN.check("no quorum: steps", re.findall(r"(?m)^\d\. .*", said))
    assert f"m2 (localhost:{closed.partition(':')[2]}): " in said
    type_all(root, said)
    GOLDEN.check("only manager", headline(recover(root)))


def test_a_lost_log_is_seen_while_the_daemon_runs(tmp_path: Path, closed: str) -> None:
    """It waits for a leader, and need not be stopped to say so."""
    root = tmp_path / "data"
    founded(root, closed, "m2", "m3")
    shutil.rmtree(root / "swarm" / "raft")
    running = StateDirectory(root)
    said = recover(root)
    running.close()
    GOLDEN.check("no log and no snapshot", headline(said))
    assert "    shoald recover" in said


@pytest.mark.slow
def test_a_log_that_was_set_aside_and_has_more_is_named_and_brought_back(tmp_path: Path, closed: str) -> None:
    """The swarm was forced on a manager that had missed a change."""
    root, other = tmp_path / "data", tmp_path / "other"
    founded(root, closed, "m2")
    shutil.copytree(root, other)
    add(root, config("late"))
    (root / "aside").mkdir()
    (root / "swarm").rename(root / "aside" / "2026-12-22T18-00-00")
    assert shoald(other, "force-new-cluster", "--overrule").exit_code == 0
    add(other, config("since"))
    (other / "swarm").rename(root / "swarm")
    listed = shoald(root, "quarantine").output
    assert "HISTORY" in listed
    assert "force-recovered" not in listed
    said = recover(root)
    assert ", force-recovered on " in said, "forced"
    GOLDEN.check("only manager", headline(said))
    assert re.search(r"2026-12-22T18-00-00 .*config late.*config since", said)
    type_all(root, said)
    assert configs(root) == {"late"}


def test_without_a_log_the_newest_snapshot_is_restored(tmp_path: Path, closed: str) -> None:
    root = tmp_path / "data"
    made = founded(root, closed)
    add(root, config("kept"))
    file = save(root, tmp_path / "saved")
    shutil.rmtree(root / "swarm" / "raft")
    (tmp_path / "saved" / file.name.replace("T18", "T19")).write_bytes(file.read_bytes()[:-1])
    said = recover(root)
    GOLDEN.check("no log", headline(said))
    assert "2026-12-22 18:00 UTC" in said, "a later one is damaged"
    type_all(root, said)
    assert configs(root) == {"kept"}
    state = StateDirectory(root)
    node = state.load_metadata()
    state.close()
    assert node is not None
    assert (node.node_id, node.advertise_addr) == (made.metadata.node_id, closed)


def test_a_host_without_its_swarm_folder_is_the_node_again_whose_containers_it_has(tmp_path: Path) -> None:
    root = tmp_path / "data"
    made = founded(root, "127.0.0.1:2377")
    Journal(
        root / "worker",
        node_id=made.metadata.node_id,
        cluster_id=made.metadata.cluster_id,
        clock=SystemClock(),
    ).close()
    save(root, tmp_path / "saved")
    shutil.rmtree(root / "swarm")
    said = recover(root)
    type_all(root, said.replace("ADDRESS", "127.0.0.1"))
    state = StateDirectory(root)
    node = state.load_metadata()
    state.close()
    assert node is not None
    assert node.node_id == made.metadata.node_id


@pytest.mark.slow
def test_with_an_external_ca_the_former_certificate_is_used(tmp_path: Path, closed: str) -> None:
    root = tmp_path / "data"
    founded(root, closed)
    without_ca_key(root)
    save(root, tmp_path / "saved")
    shutil.rmtree(root / "swarm" / "raft")
    said = recover(root)
    assert "--certificate" in said
    type_all(root, said)
    GOLDEN.check("only manager", headline(recover(root)))


@pytest.mark.slow
def test_a_damaged_log_leaves_what_was_set_aside(tmp_path: Path, closed: str) -> None:
    root = tmp_path / "data"
    founded(root, closed)
    add(root, config("kept"))
    (root / "aside").mkdir()
    shutil.copytree(root / "swarm", root / "aside" / "2026-12-22T18-00-00")
    (root / "swarm" / "raft" / "log" / "data.mdb").write_bytes(b"\xff" * 100_000)
    said = recover(root)
    assert "damaged" in headline(said)
    type_all(root, said)
    assert configs(root) == {"kept"}


@pytest.mark.slow
def test_a_damaged_log_does_not_keep_a_manager_from_being_told_where_the_others_are(
    tmp_path: Path, closed: str
) -> None:
    """If they run, nothing of what was set aside here is needed."""
    root = tmp_path / "data"
    made = founded(root, closed)
    state = StateDirectory(root)
    state.save_metadata(replace(made.metadata, managers=(ManagerAddr(node_id="m2", addr="127.0.0.9:1"),)))
    state.close()
    (root / "aside").mkdir()
    shutil.copytree(root / "swarm", root / "aside" / "2026-12-22T18-00-00")
    (root / "swarm" / "raft" / "log" / "data.mdb").write_bytes(b"\xff" * 100_000)
    said = recover(root)
    command = f"shoald --data-root {root} rejoin ADDRESS..."
    assert 0 < said.index(command) < said.index("quarantine restore")
    assert shoald(root, "rejoin", "127.0.0.8").exit_code == 0
    assert "127.0.0.8:2377: " in recover(root), "it is asked"


def test_a_snapshot_of_before_a_rotation_is_restored_with_tokens_for_the_others(
    tmp_path: Path, closed: str
) -> None:
    """They trust the newer CA alone, so they would not find it by themselves."""
    root = tmp_path / "data"
    founded(root, closed)
    save(root, tmp_path / "saved")
    shutil.rmtree(root / "swarm" / "raft")
    assert "shoald rejoin --token" not in recover(root)
    shutil.rmtree(root / "swarm")
    later = founded(tmp_path / "later", closed)
    (root / "swarm").mkdir()
    for name in ("node.json", "node.crt", "node.key", "roots.pem"):
        shutil.copy(tmp_path / "later" / "swarm" / name, root / "swarm" / name)
    [saved] = (tmp_path / "saved").iterdir()
    saved.rename(saved.with_name(f"shoal-{later.metadata.cluster_id[:12]}-{saved.name.split('-', 2)[2]}"))
    assert f"    shoald rejoin --token TOKEN {closed}" in recover(root)


def test_a_locked_manager_is_read_with_its_key(tmp_path: Path, closed: str) -> None:
    root = tmp_path / "data"
    made = founded(root, closed, locked=True)
    said = recover(root)
    GOLDEN.check("locked", headline(said))
    assert "recover --unlock" in said
    GOLDEN.check(
        "only manager", headline(recover(root, "--unlock", given=made.bootstrap_config.unlock_key + "\n"))
    )
    assert shoald(root, "recover", "--unlock", given="SWMKEY-1-wrong\n").exit_code == 1


def test_a_worker_and_an_empty_host_are_sent_to_a_manager(tmp_path: Path, closed: str) -> None:
    root = tmp_path / "data"
    GOLDEN.check("empty host", recover(root).replace(str(root), "ROOT"))
    assert not root.exists(), "looking changes nothing"
    made = founded(root, closed)
    state = StateDirectory(root)
    state.remove_raft_state()
    key = generate_private_key()
    certificate = issue_node_certificate(
        made.bootstrap_config.root, create_csr(key), node_id=made.metadata.node_id, role=Role.WORKER, cluster_id=made.metadata.cluster_id,
        now=time.time(), lifetime=3600, serial=3,
    )  # fmt: skip
    state.save_identity(replace(made.identity, key=key, certificate=certificate))
    state.close()
    GOLDEN.check("worker", headline(recover(root)))


def without_ca_key(root: Path) -> None:
    state = StateDirectory(root)
    node = state.load_metadata()
    assert node is not None
    storage = open_storage(state.raft_dir, key=state.keys.ensure_log_key(bytes(32)), cluster=node.cluster_id)
    cluster = replay_log(storage).cluster
    storage.close()
    state.close()
    assert cluster is not None
    add(root, Put(object=replace(cluster, root_ca=replace(cluster.root_ca, key=b"")), base=cluster.version))


def save(root: Path, folder: Path) -> Path:
    """As a manager does by itself."""
    state = StateDirectory(root)
    node = state.load_metadata()
    assert node is not None
    storage = open_storage(state.raft_dir, key=state.keys.ensure_log_key(bytes(32)), cluster=node.cluster_id)
    snapshot = replay_log(storage)
    storage.close()
    state.close()
    assert snapshot.cluster is not None
    folder.mkdir()
    file = folder / f"shoal-{node.cluster_id[:12]}-{node.node_id[:12]}-20261222T180000Z.snap"
    at = datetime.datetime.now(datetime.UTC)
    file.write_bytes(
        b"".join(
            encode_archive(
                build_manifest(snapshot, snapshot.cluster, product="0.1.0", created_at=at),
                frames.encode(snapshot),
            )
        )
    )
    return file


def test_a_host_that_lost_its_address_says_the_new_one(tmp_path: Path) -> None:
    """Nothing is forced for that, even if other managers do not answer."""
    root = tmp_path / "data"
    founded(root, "192.0.2.1:2377")
    GOLDEN.check("only manager", headline(recover(root)))
    (root / "swarm" / "addresses").write_text("192.0.2.1")
    said = recover(root)
    GOLDEN.check("lost address", headline(said))
    assert f"    shoald --data-root {root} rejoin --advertise-addr " in said


# -- what other managers say ---------------------------------------------------------------------------------
NODE = NodeMetadata(
    node_id="me", cluster_id="c", listen_addr="", advertise_addr="10.0.0.1:2377", data_path_addr=""
)
OTHERS = {"m2": "10.0.0.2:2377", "m3": "10.0.0.3:2377"}
FORCED = Recovery(at=1, index=48, node_id="m3")


def left(
    *answers: ManagerReport | ShoalError, own: ManagerReport | None = None, **facts: Any
) -> RecoveryInventory:
    log = LocalLog(directory=Path("/x/swarm"), node=NODE, report=own) if own is not None else None
    answered = dict(zip(OTHERS, answers, strict=True))
    return RecoveryInventory(
        data_dir=Path("/x"),
        spare_path=Path("/x/spare"),
        node=NODE,
        is_manager=True,
        log=log,
        managers=OTHERS,
        responses=answered,
        **facts,
    )


def reaching(index: int, *recoveries: Recovery, leader: str = "", has: str = "") -> ManagerReport:
    objects = tuple(ObjectSummary(Kind.CONFIG, name, name) for name in has)
    return ManagerReport(
        leader=leader, last_entry=(2 + len(recoveries), index), recoveries=recoveries, objects=objects
    )


AWAY = RpcError("connection refused", reason="connection_refused")
SAVED = Path("/s/shoal-e6n6sis0uz3z-bpia4v1iblin-20261223T055500Z.snap")


@pytest.mark.parametrize(
    ("found", "case", "last"),
    [
        (left(reaching(50, leader="m2"), AWAY, own=reaching(50)), 'has a leader', START_COMMAND),
        (left(Fenced("me"), AWAY, own=reaching(50)), 'fenced', "recover"),
        (left(NodeRemoved("me"), AWAY, own=reaching(50)), 'removed', "recover"),
        (left(reaching(51), AWAY, own=reaching(50)), 'one of three managers', "swarm init --force-new-cluster"),
        (left(reaching(50), reaching(50), own=reaching(50)), 'two of three managers', START_COMMAND),
        (left(reaching(51), AWAY), 'no log', "shoald recover"),
    ],
)  # fmt: skip
def test_what_the_others_say_decides(found: RecoveryInventory, case: str, last: str) -> None:
    advice = diagnose_recovery(found)
    GOLDEN.check(case, advice.diagnosis)
    assert [command for step in advice.steps for command in step.commands][-1].endswith(last)


def test_a_manager_that_runs_and_does_not_answer_is_stopped_to_see_its_log() -> None:
    """What was set aside long ago does not come before that."""
    silent = LocalLog(
        directory=Path("/x/swarm"),
        node=NODE,
        problem="the local daemon is not responding to manager requests (connection refused)",
    )
    old = LocalLog(directory=Path("/x/aside/old"), node=NODE, report=reaching(40, has="x"))
    advice = diagnose_recovery(
        replace(left(reaching(50, leader="m2"), AWAY, is_running=True), log=silent, quarantined_logs=(old,))
    )
    GOLDEN.check("unresponsive daemon", advice.diagnosis)
    assert [step.commands for step in advice.steps] == [
        ("systemctl stop shoald", "shoald --data-root /x recover")
    ]


def test_where_a_manager_leads_those_that_do_not_answer_are_next() -> None:
    """Their hosts know why: the log may be damaged while the daemon runs."""
    leading = replace(reaching(50, leader="m1"), managers=OTHERS)
    steps = diagnose_recovery(left(reaching(50, leader="m1"), AWAY, own=leading, is_running=True)).steps
    assert steps[0].commands == ("shoald recover",)
    GOLDEN.check("unresponsive manager", steps[0].text)
    assert [step.commands for step in steps[1:]] == [("shoal status",), ("shoal doctor",)]


def test_a_manager_that_was_just_started_is_given_time() -> None:
    starting = LocalLog(
        directory=Path("/x/swarm"), node=NODE, problem=f"the local daemon {STATE_NOT_LOADED}", is_loading=True
    )
    found = replace(left(reaching(50, leader="m2"), NoLeader("a long text"), is_running=True), log=starting)
    advice = diagnose_recovery(found)
    GOLDEN.check("starting daemon", format_report(found, advice))


def test_a_damaged_log_is_replaced_also_where_the_swarm_was_forced_without_it() -> None:
    """A daemon that runs does not say that its log is damaged."""
    silent = LocalLog(
        directory=Path("/x/swarm"),
        node=NODE,
        problem="the local daemon is not responding to manager requests (connection refused)",
    )
    found = left(Fenced("me"), AWAY, is_running=True)
    assert [step.commands for step in diagnose_recovery(replace(found, log=silent)).steps] == [
        ("systemctl stop shoald", "shoald --data-root /x recover")
    ]
    damaged = replace(silent, problem="damaged: it is not what was written", is_damaged=True)
    [step] = diagnose_recovery(replace(found, log=damaged, is_running=False)).steps
    assert step.commands == ("mv /x/swarm/raft /x/spare", START_COMMAND)


def test_the_longest_log_is_not_taken_for_the_best() -> None:
    """m3 was forced at 48 and is at 54. What was acknowledged as 49 to 51 is on m2 alone."""
    steps = diagnose_recovery(
        left(reaching(51, has="ab"), reaching(54, FORCED, has="a"), own=reaching(48, has="a"))
    ).steps
    assert [step.commands for step in steps] == [(START_COMMAND,)]
    steps = diagnose_recovery(
        left(reaching(51, has="ab"), AWAY, own=reaching(54, FORCED, has="ac"), is_running=True)
    ).steps
    assert any(re.search(r"this host .*config c; only m2 .*config b", step.text) for step in steps)


def test_a_manager_that_is_cut_off_is_told_to_mend_the_network_first() -> None:
    """A host that refuses the connection is in reach."""
    cut = Unavailable("manager 10.0.0.2:2377 cannot be reached within 1 s")
    texts = [
        step.text for step in diagnose_recovery(left(cut, AWAY, own=reaching(50), is_running=True)).steps
    ]
    [network] = [text for text in texts if "network" in text]
    GOLDEN.check("network partition", network)
    GOLDEN.check("network partition: steps", texts)


def test_a_log_of_long_ago_does_not_keep_anyone_from_going_on() -> None:
    """It was set aside when the swarm was forced once before, and always has an entry alone.

    It is named if it has an object alone.
    """
    for has, steps in (("a", 4), ("ab", 5)):
        old = LocalLog(directory=Path("/x/aside/then"), node=NODE, report=reaching(50, has=has))
        advice = diagnose_recovery(
            left(AWAY, AWAY, own=reaching(90, FORCED, has="a"), quarantined_logs=(old,), is_running=True)
        )
        assert len(advice.steps) == steps
        assert advice.steps[2].commands == ("shoal swarm init --force-new-cluster",)
        assert ("config b" in advice.steps[-1].text) == (has == "ab")


def test_managers_that_exchanged_their_addresses_are_told_where_the_others_are() -> None:
    """All in a circle: each finds another one than it looks for, and no two find each other."""
    places = {"m1": "10.0.0.2:2377", "m2": "10.0.0.3:2377", "m3": NODE.advertise_addr}
    own = replace(reaching(50), name="m1", managers=places)
    found = left(replace(reaching(50), name="m3"), replace(reaching(50), name="m2"), own=own, is_running=True)
    [step] = diagnose_recovery(found).steps
    GOLDEN.check("swapped addresses", step.text)
    assert step.commands == (
        "systemctl stop shoald",
        "shoald --data-root /x rejoin 10.0.0.2 10.0.0.3",
        START_COMMAND,
    )


def test_a_host_that_has_the_address_of_another_one_does_not_answer_for_it() -> None:
    found = left(reaching(50), AWAY, own=reaching(50), is_running=True)
    moved = replace(found, node=replace(NODE, advertise_addr=OTHERS["m2"]))
    GOLDEN.check("address of another manager", format_report(moved, diagnose_recovery(moved)))


def test_a_manager_is_told_of_another_one_with_another_ca() -> None:
    """It may lead the swarm since it was restored, or be outdated: neither can ask the other."""
    other = RpcError("TLS failed", reason="untrusted_certificate")
    advice = diagnose_recovery(left(other, AWAY, own=reaching(57), is_running=True))
    GOLDEN.check("other CA", advice.diagnosis)
    assert advice.steps[0].commands == (
        "systemctl stop shoald",
        "shoald --data-root /x rejoin --token TOKEN 10.0.0.2",
        START_COMMAND,
    )
    assert not any("force" in command for step in advice.steps for command in step.commands)


def test_a_former_manager_that_cannot_compare_its_log_says_who_can() -> None:
    aside = LocalLog(directory=Path("/x/aside/then"), node=NODE, report=reaching(50, has="ab"))
    advice = diagnose_recovery(
        replace(
            left(Forbidden("managers only"), AWAY, quarantined_logs=(aside,), is_running=True),
            is_manager=False,
        )
    )
    GOLDEN.check("former manager", advice.steps[-1].text)


def test_a_log_of_long_ago_does_not_come_before_a_snapshot_of_what_went_on_since() -> None:
    aside = LocalLog(directory=Path("/x/aside/2026-12-23T05-50-37"), node=NODE, report=reaching(60, has="ab"))
    for newest, restored in (
        (SavedSnapshot(path=SAVED, is_encrypted=False, report=reaching(70, FORCED, has="a")), True),
        (SavedSnapshot(path=SAVED, is_encrypted=False, report=reaching(70, has="a")), True),
        (SavedSnapshot(path=SAVED, is_encrypted=False, report=reaching(59, has="a")), False),
        (SavedSnapshot(path=SAVED, is_encrypted=True), True),
        (SavedSnapshot(path=SAVED.with_name(SAVED.name.replace("T0555", "T0549")), is_encrypted=True), False),
    ):
        found = left(AWAY, AWAY, quarantined_logs=(aside,), snapshots=(newest,))
        commands = " ".join(command for step in diagnose_recovery(found).steps for command in step.commands)
        assert ("restore /s/shoal" in commands, "quarantine restore" in commands) == (restored, not restored)


def test_a_log_of_a_removed_node_is_named_and_not_brought_back_beside_the_swarm() -> None:
    aside = LocalLog(directory=Path("/x/aside/then"), node=NODE, report=reaching(50, has="ab"))
    for node in (None, replace(NODE, node_id="joined again")):
        found = replace(
            left(reaching(60, FORCED, leader="m2", has="a"), AWAY, quarantined_logs=(aside,)),
            node=node,
            is_running=True,
        )
        [lacking] = [step for step in diagnose_recovery(found).steps if "config b" in step.text]
        assert lacking.commands == ()


def test_a_removed_node_is_warned_before_it_starts() -> None:
    """It leaves then, with its containers."""
    [step] = diagnose_recovery(left(reaching(60, leader="m2"), AWAY, own=reaching(50), is_removed=True)).steps
    GOLDEN.check("removed node", step.text)


@pytest.mark.parametrize("answer", [NodeRemoved("me", recovery=5), reaching(60, leader="m2")])
def test_a_node_that_a_recovered_swarm_lacks_comes_back_with_its_containers(
    answer: ManagerReport | ShoalError,
) -> None:
    [step] = diagnose_recovery(left(answer, AWAY, is_removed=True, can_rejoin=True, is_running=True)).steps
    assert step.commands == (
        "systemctl stop shoald",
        "shoald --data-root /x rejoin --token TOKEN 10.0.0.2",
        START_COMMAND,
    )


@pytest.mark.parametrize("answer", [NodeRemoved("me"), reaching(60, leader="m2", has="a")])
def test_a_host_that_was_removed_is_told_how_to_join_again(answer: ManagerReport | ShoalError) -> None:
    """And not to bring back the log that was set aside then, which would lead the old swarm beside."""
    aside = LocalLog(directory=Path("/x/aside/then"), node=NODE, report=reaching(50, has="a"))
    advice = diagnose_recovery(
        replace(left(answer, AWAY, quarantined_logs=(aside,)), node=None, is_running=True)
    )
    assert [step.commands for step in advice.steps] == [("shoal swarm join --token TOKEN 10.0.0.2",)]
    GOLDEN.check(
        "removed node, no manager responds",
        diagnose_recovery(replace(left(AWAY, AWAY, quarantined_logs=(aside,)), node=None)).steps[0].text,
    )


def test_a_manager_that_the_swarm_went_on_without_says_what_it_has_alone() -> None:
    """Before its daemon starts, which makes it a worker and sets the log aside."""
    advice = diagnose_recovery(
        left(reaching(60, FORCED, leader="m2", has="a"), AWAY, own=reaching(51, has="ab"))
    )
    assert [step.commands for step in advice.steps] == [(START_COMMAND,), ("shoald --data-root /x recover",)]
    GOLDEN.check("fenced, with local changes", advice.steps[1].text)


def test_a_manager_with_a_damaged_log_and_an_ended_certificate_gets_both_anew() -> None:
    """The others close its connections, so it cannot learn from them that the swarm still runs."""
    damaged = LocalLog(
        directory=Path("/x/swarm"),
        node=NODE,
        problem="damaged: its header is garbled or cut off",
        is_damaged=True,
    )
    closed = Unavailable("manager 10.0.0.2:2377 cannot be reached: it closed the connection")
    first, *_ = diagnose_recovery(
        replace(left(closed, closed), log=damaged, is_certificate_expired=True)
    ).steps
    GOLDEN.check("expired certificate", first.text)
    assert first.commands[-2:] == ("mv /x/swarm/raft /x/spare", START_COMMAND)


def test_nobody_is_sent_to_a_place_that_this_host_has_now() -> None:
    """A manager with a damaged log has the address that another one had."""
    damaged = LocalLog(
        directory=Path("/x/swarm"),
        node=NODE,
        problem="damaged: its header is garbled or cut off",
        is_damaged=True,
    )
    for snapshots in ((), (SavedSnapshot(path=SAVED, is_encrypted=False),)):
        there = replace(
            left(AWAY, AWAY, snapshots=snapshots), log=damaged, managers={**OTHERS, "m3": NODE.advertise_addr}
        )
        text = diagnose_recovery(there).steps[0].text
        assert "m2" in text
        assert "m3" not in text
