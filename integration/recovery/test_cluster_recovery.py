"""What an operator can do when the managers are lost, their disks are to be locked, or the swarm's CA is to
be another one.

The tests share one cluster of three managers and a worker and run in the order of this file; each leaves it
whole. Through all of it the containers of one service run on, and its published port answers.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pyrage
import pytest

from integration.access.expired_certs import age, authority_of
from node_agent.membership.rejoin_hints import UNKNOWN_AFTER_RECOVERY
from node_agent.state.key_files import KeyFiles
from node_agent.state.quarantine import list_quarantined_logs
from testkit.api_client import send_request
from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon, start_all
from testkit.commands import CommandFailed, output, run
from testkit.forked_daemon import run_forked
from testkit.host_state import TaskContainer, containers
from testkit.images import FOREVER
from testkit.netlab import run_parallel
from testkit.servers.external_ca import make_ca
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
IMAGE = "shoal-lab"
MANAGERS = ("m1", "m2", "m3")
UNKNOWN_CONTAINERS = "stopped and preserved with their data: "
LOCKED = "Swarm is encrypted and needs to be unlocked before it can be used."


@pytest.fixture(scope="module")
def cluster(archive: Path) -> Iterator[Cluster]:
    folder = Path(tempfile.mkdtemp(prefix="shoal-recovery-"))
    with Cluster("recovery", folder, network="10.94.0") as running:
        first = running.bring_up(managers=3, workers=1, archive=archive, image=IMAGE)
        wait_managers(first, *MANAGERS)
        first.docker("secret", "create", "password", "-", stdin=b"hunter2")
        first.docker(
            "service", "create", "--detach", "--no-resolve-image", "--name", "web", "--mode", "global", "--publish", "8080:80",
            "--secret", "password", "--stop-grace-period", "1s",
            IMAGE, "sh", "-c", "echo well > /tmp/index.html; exec httpd -f -p 80 -h /tmp",
        )  # fmt: skip
        first.wait_running("web", 4)
        yield running
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(autouse=True)
def untouched(request: pytest.FixtureRequest) -> Iterator[None]:
    """No container of the service was ended or replaced, its port answers on every node, and all nodes are
    ready.
    """
    if "cluster" not in request.fixturenames:
        yield
        return
    running: Cluster = request.getfixturevalue("cluster")
    before = of_web(running)
    yield
    for name in MANAGERS:
        wait_managers(running.daemons[name], *MANAGERS)  # the others may not have noticed that one was gone
    assert of_web(running) == before
    for daemon in running.daemons.values():
        wait_until(lambda: answers(daemon) == "well", what=f"the port answers on {daemon.name}")  # noqa: B023


def of_web(cluster: Cluster) -> set[TaskContainer]:
    return set(containers(cluster.daemons.values()))


def answers(daemon: Daemon) -> str:
    return run(daemon.host.command("curl", "-sS", "-m", "20", "http://127.0.0.1:8080/"))


def nodes(asked: Daemon) -> dict[str, dict[str, Any]]:
    return {node["Description"]["Hostname"]: node for node in asked.get("/nodes")}


def wait_managers(asked: Daemon, *names: str) -> None:
    """All nodes are ready, and these are the managers."""

    def stand() -> bool:
        found = nodes(asked)
        reachable = {
            name
            for name, node in found.items()
            if node.get("ManagerStatus", {}).get("Reachability") == "reachable"
        }
        return reachable == set(names) and all(node["Status"]["State"] == "ready" for node in found.values())

    wait_until(stand, what=f"all nodes are ready, {', '.join(names)} are managers")


def promote(asked: Daemon, *names: str) -> None:
    asked.docker("node", "promote", *names)
    wait_managers(asked, *MANAGERS)


def three(cluster: Cluster) -> tuple[Daemon, Daemon, Daemon]:
    return cluster.daemons["m1"], cluster.daemons["m2"], cluster.daemons["m3"]


# -- a lost quorum -------------------------------------------------------------------------------------------
def test_one_command_recovers_a_swarm_that_lost_its_quorum(cluster: Cluster) -> None:
    m1, m2, m3 = three(cluster)
    web = m1.get("/services/web")["ID"]
    m2.kill()
    m3.kill()
    wait_until(
        lambda: "shoal_raft_is_leader 0.0" in send_request(m1, "GET", "/metrics").body,
        what="there is no leader",
    )
    with fails_with("no leader"):
        m1.shoal("status")
    said = m1.offline("recover")
    assert mentions(said, 2, 3, 1)
    assert mentions(said, "m2", "m3", "Raft logs")
    assert "\n    shoal swarm init --force-new-cluster" in said
    begun = time.monotonic()
    said = m1.docker("swarm", "init", "--force-new-cluster", "--advertise-addr", m1.address)
    print(f"recovered in {time.monotonic() - begun:.2f} s")
    assert "is now a manager" in said
    found = nodes(m1)
    assert {found[name]["Status"]["State"] for name in ("m2", "m3")} == {"disconnected"}
    assert [name for name, node in found.items() if "ManagerStatus" in node] == ["m1"]
    assert m1.get("/services/web")["ID"] == web
    assert [secret["Spec"]["Name"] for secret in m1.get("/secrets")] == ["password"]
    m1.docker("config", "create", "writable", "-", stdin=b"again")
    shutil.rmtree(m3.folder / "data" / "swarm" / "raft")  # its disk was why the quorum was lost
    start_all(m2, m3)
    wait_managers(m1, "m1")
    promote(m1, "m2", "m3")
    assert [one["Spec"]["Name"] for one in m3.get("/configs")] == ["writable"]


def test_a_swarm_that_has_a_leader_is_not_forced_anew(cluster: Cluster, tmp_path: Path) -> None:
    """Neither by a running daemon, nor from its folder, nor from a snapshot. What it would lose is named."""
    m1, m2, m3 = three(cluster)
    m1.shoal("cluster", "snapshot", "save", "-q", str(tmp_path / "swarm.snap"))
    with fails_with("is the leader", "--overrule"):
        m3.docker("swarm", "init", "--force-new-cluster")
    m3.kill()
    m2.docker("config", "create", "newer", "-", stdin=b"x")
    with fails_with("is the leader", "config newer", "--overrule"):
        m3.offline("force-new-cluster")
    m3.start()
    wait_managers(m1, *MANAGERS)
    m2.docker("config", "rm", "newer")
    elsewhere = (
        "--data-root",
        str(tmp_path / "elsewhere"),
        "restore",
        str(tmp_path / "swarm.snap"),
        "--advertise-addr",
        "127.0.0.1",
    )
    with fails_with("is the leader", "--overrule"):
        output(run_forked(elsewhere, namespace=cluster.daemons["w1"].host.namespace))


@pytest.mark.soak
def test_a_manager_whose_disk_is_full_says_so_and_cannot_overrule_the_others(cluster: Cluster) -> None:
    """To the others it does not count as well, or the next upgrade would stop one of them."""
    m1, _, m3 = three(cluster)
    disk = m3.folder / "data" / "swarm" / "raft"
    with small_disk(m3, disk):
        fill(disk)
        for number in range(8):
            m1.docker("config", "create", f"later-{number}", "-", stdin=b"x" * 200_000)
        wait_until(
            lambda: nodes(m1)["m3"]["ManagerStatus"]["Reachability"] == "unreachable",
            what="the others see it",
        )
        wait_until(
            lambda: mentions(str(m1.get("/shoal/status")), "Raft log", disk),
            what="the status names it",
        )
        with pytest.raises(
            CommandFailed,
            match=rf"(?s){disk}.*\bm[12]\b",
        ):
            m3.shoal("status")
        with pytest.raises(
            CommandFailed,
            match=r"m[12] is the leader.*configs later-\d, .*\b\d more.*--overrule",
        ):
            m3.docker("swarm", "init", "--force-new-cluster")
        (disk / "filler").unlink()
        wait_managers(m1, *MANAGERS)
    for number in range(8):
        m1.docker("config", "rm", f"later-{number}")


@contextmanager
def small_disk(daemon: Daemon, folder: Path) -> Iterator[None]:
    """The daemon has this folder on a disk of its own.

    What it writes there stays: a manager may not forget what it acknowledged.
    """
    beside = folder.with_name("beside")
    daemon.stop()
    folder.rename(beside)
    folder.mkdir(mode=0o700)
    run(("mount", "-t", "tmpfs", "-o", "size=24m", "none", str(folder)))
    shutil.copytree(beside, folder, dirs_exist_ok=True)
    daemon.start()
    wait_managers(daemon, *MANAGERS)
    try:
        yield
    finally:
        daemon.stop()
        shutil.rmtree(beside)
        shutil.copytree(folder, beside)
        run(("umount", str(folder)))
        folder.rmdir()
        beside.rename(folder)
        daemon.start()
        wait_managers(daemon, *MANAGERS)


def fill(disk: Path) -> None:
    """Leave no room, whatever the daemon writes there meanwhile."""
    with (disk / "filler").open("wb", buffering=0) as filler, suppress(OSError):
        while True:
            filler.write(b"x" * 4096)


def list_configs(daemon: Daemon) -> set[str]:
    return {config["Spec"]["Name"] for config in daemon.get("/configs")}


def test_paused_managers_follow_the_manager_that_was_recovered_without_them(cluster: Cluster) -> None:
    """The paused leader still believes that it leads when it resumes."""
    leader = cluster.leader()
    follower, survivor = (daemon for daemon in three(cluster) if daemon is not leader)
    existing = list_configs(survivor)
    before = [len(list_quarantined_logs(one.folder / "data")) for one in (survivor, leader, follower)]
    leader.pause()
    follower.pause()
    try:
        survivor.docker("swarm", "init", "--force-new-cluster")
        survivor.docker("config", "create", "recovered", "-", stdin=b"x")
    finally:
        leader.resume()
        follower.resume()
    wait_managers(survivor, survivor.name)
    assert not survivor.problems("quarantined_changes")
    promote(survivor, leader.name, follower.name)
    assert list_configs(leader) == {*existing, "recovered"}
    after = [len(list_quarantined_logs(one.folder / "data")) for one in (survivor, leader, follower)]
    assert after == [before[0], before[1] + 1, before[2] + 1]


def test_a_majority_with_its_own_changes_stays_until_the_user_ends_the_split(cluster: Cluster) -> None:
    m1, m2, m3 = three(cluster)
    existing = list_configs(m1)
    cluster.lab.unplug("m1")
    wait_until(lambda: m2.docker("node", "ls"), what="the others have a leader")
    m2.docker("config", "create", "theirs", "-", stdin=b"x")
    m1.docker("swarm", "init", "--force-new-cluster")
    m1.docker("config", "create", "ours", "-", stdin=b"x")
    cluster.lab.plug("m1")

    def find_command(daemon: Daemon) -> list[str]:
        return re.findall(r"split-brain.*? run `shoald (rejoin [\d.]+)`", str(daemon.get("/shoal/status")))

    [command] = wait_until(lambda: find_command(m1), what="the recovered side reports the split")
    assert set(wait_until(lambda: find_command(m2), what="the majority reports the split")) == {command}
    assert (list_configs(m1), list_configs(m2)) == ({*existing, "ours"}, {*existing, "theirs"})

    m1.stop()
    m1.offline(*command.split())
    m1.start()
    [problem] = wait_until(lambda: m2.problems("quarantined_changes"), what="status reports m1's log")
    log = list_quarantined_logs(m1.folder / "data")[-1]
    assert mentions(str(problem), log.name, "m1")
    wait_managers(m2, *MANAGERS)
    wait_until(
        lambda: re.search("config ours.*`config create ours`.*config theirs", m1.offline("recover")),
        what="it has read the swarm's state, and says what it has alone",
    )
    for daemon in (m1, m2, m3):
        assert list_configs(daemon) == {*existing, "theirs"}
    m1.offline("quarantine", "rm", "--yes", log.name)
    wait_until(lambda: not m2.problems("quarantined_changes"), what="the problem ends")


@pytest.mark.soak
def test_a_daemon_that_does_not_run_is_forced_from_its_folder(cluster: Cluster) -> None:
    m1, m2, m3 = three(cluster)
    with fails_with("another shoald", m2.folder / "data"):
        m2.offline("force-new-cluster")
    for daemon in (m1, m2, m3):
        daemon.kill()
    assert "only manager" in m2.offline("force-new-cluster")
    m2.start()
    wait_until(lambda: m2.docker("node", "ls"), what="it leads")
    start_all(m1, m3)
    wait_managers(m2, "m2")
    promote(m2, "m1", "m3")


@pytest.mark.soak
def test_a_task_with_a_volume_is_not_started_beside_the_one_that_replaced_it(cluster: Cluster) -> None:
    """While m1 was off, its task was replaced on w1. m1 does not know that when it continues alone."""
    (m1, m2, m3), worker = three(cluster), cluster.daemons["w1"]
    m1.docker("node", "update", "--label-add", "files=yes", "m1")
    m1.docker(
        "service", "create", "--detach", "--no-resolve-image", "--name", "files", "--constraint", "node.labels.files==yes",
        "--label", "io.shoal.sticky=false",
        "--mount", "type=volume,source=files,destination=/data", "--stop-grace-period", "1s", IMAGE, *FOREVER,
    )  # fmt: skip
    [before] = m1.wait_running("files", 1)
    m1.docker("node", "update", "--label-add", "files=yes", "w1")
    m1.set_down_after("5s")
    m1.kill()
    m1.kill_container(before["Status"]["ContainerStatus"]["ContainerID"])
    wait_until(lambda: on(worker, "files"), what="w1 has the task")
    for daemon in (m2, m3, worker):
        daemon.kill()
    m1.offline("force-new-cluster")
    m1.start()
    wait_until(
        lambda: any(mentions(task["Status"].get("Err", ""), "w1", "recovered") for task in m1.get("/tasks")),
        what="it waits for w1",
    )
    assert on(worker, "files")
    assert not on(m1, "files")
    start_all(m2, m3, worker)
    m1.wait_running("files", 1)
    wait_until(lambda: len(on(m1, "files")) + len(on(worker, "files")) == 1, what="one is left")
    m1.docker("service", "rm", "files")
    wait_until(lambda: not on(m1, "files") and not on(worker, "files"), what="it is gone")
    m1.set_down_after()
    wait_managers(m1, "m1")
    promote(m1, "m2", "m3")


def on(daemon: Daemon, service: str) -> list[str]:
    """Return the service's containers that run there."""
    return daemon.engine("ps", "-q", "--filter", f"name={service}.").split()


@pytest.mark.soak
def test_hosts_that_were_off_for_longer_than_their_certificates_lived_come_back(cluster: Cluster) -> None:
    """All of them at once; then a worker alone, which managers let in that were there all the time."""
    m1, worker, everybody = cluster.daemons["m1"], cluster.daemons["w1"], tuple(cluster.daemons.values())
    m1.set_down_after("5s")  # an expired certificate is renewed once its node is lost
    for daemon in everybody:
        daemon.kill()
    authority = authority_of(m1)
    for daemon in everybody:
        age(daemon, authority, days=100)
    start_all(*everybody)
    wait_managers(m1, *MANAGERS)
    worker.kill()
    age(worker, authority, days=100)
    wait_until(lambda: nodes(m1)["w1"]["Status"]["State"] == "down", what="the worker is lost")
    worker.start()
    wait_until(lambda: local_state(worker) == "active", what="the worker has a certificate that counts")
    m1.set_down_after()


@pytest.mark.soak
def test_a_manager_that_was_demoted_while_its_log_and_certificate_were_lost_comes_back(
    cluster: Cluster,
) -> None:
    m1, _, m3 = three(cluster)
    m1.set_down_after("5s")
    m3.kill()
    age(m3, authority_of(m3), days=100)
    shutil.rmtree(m3.folder / "data" / "swarm" / "raft")
    wait_until(lambda: nodes(m1)["m3"]["Status"]["State"] == "down", what="it is lost")
    m1.docker("node", "demote", "m3")
    m3.start()
    wait_managers(m1, "m1", "m2")
    promote(m1, "m3")
    m1.set_down_after()


@pytest.mark.soak
def test_all_hosts_are_renumbered_and_nothing_is_lost(cluster: Cluster) -> None:
    """Follows "Change node addresses" in docs/guides/repair-managers.md: no forced quorum or demotion."""
    m1, everybody = cluster.daemons["m1"], tuple(cluster.daemons.values())
    m1.docker("config", "create", "moved", "-", stdin=b"x")
    run_parallel(Daemon.stop, everybody)
    for number, daemon in enumerate(everybody, start=51):
        daemon.host.move(f"10.94.0.{number}/24")
    managers = [cluster.daemons[name].address for name in MANAGERS]
    run_parallel(
        lambda daemon: daemon.offline("rejoin", *managers, "--advertise-addr", daemon.address), everybody
    )
    start_all(*everybody)
    wait_managers(m1, *MANAGERS)
    addresses = {daemon.name: daemon.address for daemon in everybody}
    wait_until(
        lambda: {name: node["Status"]["Addr"] for name, node in nodes(m1).items()} == addresses,
        what="all say where they are",
    )
    m1.docker("config", "rm", "moved")


def type_what_recover_says(daemon: Daemon) -> str:
    """On this host, step by step, without going back to a log of an earlier test. Returns what it said."""
    said = daemon.offline("recover")
    for line in said.partition("Quarantined log ")[0].splitlines():
        words = shlex.split(line) if line.startswith("    ") else []
        match words:
            case ["systemctl", "stop", "shoald"]:
                daemon.stop()
            case ["systemctl", "start", "shoald"]:
                daemon.start()
            case ["mv", before, after]:
                Path(before).rename(after)
            case ["shoald", "--data-root", _, *command]:
                daemon.offline(*command)
    return said


@pytest.mark.soak
def test_managers_whose_addresses_went_round_in_a_circle_find_each_other(cluster: Cluster) -> None:
    """Each finds another one than it looks for, and no two find each other."""
    managers = three(cluster)
    run_parallel(Daemon.stop, managers)
    before = [daemon.address for daemon in managers]
    for number, daemon in enumerate(managers):
        daemon.host.move(f"10.94.0.{97 + number}/24")
    for daemon, address in zip(managers, (*before[1:], before[0]), strict=True):
        daemon.host.move(f"{address}/24")
    for daemon in managers:
        assert " rejoin --advertise-addr " in type_what_recover_says(daemon)
    assert "swapped addresses" in type_what_recover_says(managers[0])
    wait_managers(managers[0], *MANAGERS)
    places = [daemon.address for daemon in managers]
    wait_until(
        lambda: [nodes(managers[0])[name]["Status"]["Addr"] for name in MANAGERS] == places,
        what="all say where they are",
    )


def test_a_manager_whose_log_is_damaged_comes_back_as_recover_says(cluster: Cluster) -> None:
    m1, m2, _ = three(cluster)
    m2.kill()
    m1.docker("config", "create", "missed", "-", stdin=b"x")
    log = m2.folder / "data" / "swarm" / "raft" / "log" / "data.mdb"
    log.write_bytes(b"\xff" * log.stat().st_size)
    assert mentions(type_what_recover_says(m2), "Raft log", "corrupt")
    wait_managers(m2, *MANAGERS)
    assert "missed" in m2.docker("config", "ls")
    m1.docker("config", "rm", "missed")


# -- snapshots -----------------------------------------------------------------------------------------------
def joined_late(cluster: Cluster, archive: Path) -> Daemon:
    """A worker that no snapshot has, with a task that has written something."""
    late, m1 = cluster.add("late"), cluster.daemons["m1"]
    late.start()
    late.import_image(IMAGE, archive, "ENV PATH=/bin")
    cluster.join(late, m1, "worker")
    task = (
        "--constraint",
        "node.hostname==late",
        "--stop-grace-period",
        "1s",
        IMAGE,
        "sh",
        "-c",
        "echo precious > /data; sleep 100000",
    )
    m1.docker("service", "create", "--detach", "--no-resolve-image", "--name", "late", *task)
    m1.wait_running("late", 1)
    return late


def comes_back_with_its_containers(late: Daemon, m1: Daemon) -> None:
    """The restored swarm does not know the node: its task runs on, until an operator types what it says."""
    wait_until(lambda: UNKNOWN_AFTER_RECOVERY in late.get("/info")["Swarm"]["Error"], what="it says so")
    [container] = late.docker("ps", "--filter", "name=late.1.", "-q").split()
    said = late.offline("recover")
    assert mentions(said, "recovered")
    late.stop()
    [rejoin] = re.findall(r"rejoin --token TOKEN \S+", said)
    late.offline(*rejoin.replace("TOKEN", m1.docker("swarm", "join-token", "-q", "worker")).split())
    late.start()
    wait_until(
        lambda: f"{UNKNOWN_CONTAINERS}late.1." in str(m1.get("/shoal/status")),
        what="it is back, and names what the swarm lacks",
    )
    late.docker("cp", f"{container}:/data", str(late.folder / "back"))
    assert (late.folder / "back").read_text() == "precious\n"


def test_a_snapshot_brings_the_swarm_back_where_its_containers_run(
    cluster: Cluster, archive: Path, tmp_path: Path
) -> None:
    m1, m2, m3 = three(cluster)
    file = tmp_path / "snapshot"
    assert "3 managers, 1 worker, 1 service, " in m2.shoal("cluster", "snapshot", "save", str(file))
    assert file.stat().st_mode & 0o777 == 0o600
    assert m2.shoal("cluster", "snapshot", "save", "-").startswith("SHOAL SNAPSHOT")
    shown = m2.shoal("cluster", "snapshot", "inspect", str(file))
    assert f"Cluster ID: {m1.get('/swarm')['ID']}" in shown
    (tmp_path / "cut").write_bytes(file.read_bytes()[:-40])
    with fails_with("snapshot", "truncated"):
        m2.shoal("cluster", "snapshot", "inspect", str(tmp_path / "cut"))
    newest = taken_by_themselves(m1, tmp_path)
    configs = {one["Spec"]["Name"] for one in m1.get("/configs")}
    m1.docker("config", "create", "later", "-", stdin=b"x")
    db = (
        "--constraint",
        "node.hostname==w1",
        "--stop-grace-period",
        "1s",
        IMAGE,
        "sh",
        "-c",
        "echo precious > /data; sleep 100000",
    )
    m1.docker("service", "create", "--detach", "--no-resolve-image", "--name", "db", *db)
    [task] = m1.wait_running("db", 1)
    late = joined_late(cluster, archive)
    token = m1.docker("swarm", "join-token", "-q", "worker")
    for daemon in (m1, m2, m3):
        daemon.kill()
    (m1.folder / "data" / "swarm").rename(
        tmp_path / "swarm"
    )  # and nothing else: the containers that run are beside it
    with fails_with(m2.folder / "data" / "swarm", "--data-root"):
        m2.offline("restore", str(file))
    with fails_with("encrypted", "--identity"):
        m1.offline("restore", str(newest))
    restored = m1.offline(
        "restore",
        str(newest),
        "--identity",
        str(tmp_path / "key"),
        "--advertise-addr",
        m1.address,
        "--node",
        "m1",
    )
    assert "restoring cluster" in restored
    m1.start()
    wait_until(lambda: nodes(m1)["w1"]["Status"]["State"] == "ready", what="the worker is back")
    assert {one["Spec"]["Name"] for one in m1.get("/configs")} == configs
    assert m1.docker("swarm", "join-token", "-q", "worker") == token
    kept, worker = f"db.1.{task['ID']}", cluster.daemons["w1"]
    wait_until(
        lambda: f"{UNKNOWN_CONTAINERS}{kept}" in str(m1.get("/shoal/status")),
        what="w1 names the container that the snapshot lacks",
    )
    worker.docker("cp", f"{kept}:/data", str(tmp_path / "data"))
    assert (tmp_path / "data").read_text() == "precious\n"
    worker.docker("rm", "--force", kept)
    comes_back_with_its_containers(late, m1)
    m1.docker("node", "rm", "--force", "late")
    wait_until(lambda: not late.docker("ps", "-aq"), what="a node that was removed since cleans up")
    cluster.daemons.pop("late").destroy()
    start_all(m2, m3)
    wait_managers(m1, "m1")
    promote(m1, "m2", "m3")
    m1.shoal("swarm", "update", "--snapshot-every", "0")


@pytest.mark.soak
def test_a_swarm_that_is_restored_beside_the_old_one_is_noticed_on_both_sides(
    cluster: Cluster, tmp_path: Path
) -> None:
    """On a new host, while the former managers run: neither finds the other by itself.

    Nor does it help to remove their nodes there.
    """
    m1, file = cluster.daemons["m1"], tmp_path / "snapshot"
    m1.shoal("cluster", "snapshot", "save", str(file))
    spare = cluster.add("spare")
    try:
        spare.offline("restore", str(file), "--advertise-addr", spare.address, "--overrule")
        spare.start()
        wait_until(lambda: spare.docker("node", "ls"), what="it leads")
        spare.docker("node", "rm", "--force", *MANAGERS)
        for side in (spare, m1):
            wait_until(
                lambda: f"shoald rejoin {spare.address}" in str(side.get("/shoal/status")),  # noqa: B023 - called at once
                what=f"{side.name} says so",
            )
    finally:
        cluster.daemons.pop("spare").destroy()
    wait_until(
        lambda: f"shoald rejoin {spare.address}" not in str(m1.get("/shoal/status")), what="that is over"
    )


def taken_by_themselves(m1: Daemon, folder: Path) -> Path:
    """The newest of those that m1 takes, sealed for the key in `folder`; here all managers share a file
    system.
    """
    key = pyrage.x25519.Identity.generate()
    (folder / "key").write_text(str(key))
    (folder / "key.pub").write_text(str(key.to_public()))
    with fails_with("private key"):
        m1.shoal("swarm", "update", "--snapshot-key", str(folder / "key"))
    flags = (
        "--snapshot-every",
        "6h",
        "--snapshot-to",
        str(folder / "saved"),
        "--snapshot-key",
        str(folder / "key.pub"),
    )
    m1.shoal("swarm", "update", *flags)
    wait_until(
        lambda: len([*(folder / "saved").glob("shoal-*.snap.age")]) == 3,
        what="each manager has saved the state",
    )
    figures = run(("curl", "-sS", "--unix-socket", str(m1.socket), "http://localhost/metrics"))
    (seconds,) = re.findall(r"^shoal_snapshot_age_seconds (\S+)$", figures, re.MULTILINE)
    assert 0 <= float(seconds) < 6 * 3600
    (newest,) = (folder / "saved").glob(f"shoal-*-{m1.get('/info')['Swarm']['NodeID'][:12]}-*")
    return newest


# -- autolock ------------------------------------------------------------------------------------------------
def are_locked_with(key: str, *daemons: Daemon) -> bool:
    """Whether their key files are sealed with this unlock key; for an empty one, whether nothing is
    sealed.
    """
    return all(KeyFiles(daemon.folder / "data" / "swarm").is_locked_with(key) for daemon in daemons)


def local_state(daemon: Daemon) -> str:
    return daemon.docker("info", "--format", "{{.Swarm.LocalNodeState}}")


def test_locked_managers_need_the_key_and_their_containers_do_not(cluster: Cluster) -> None:
    m1, m2, m3 = three(cluster)
    snapshots = [daemon.folder / "data/upgrade/before-upgrade-20270101T000000Z.snap" for daemon in (m1, m3)]
    for path in snapshots:
        path.parent.mkdir(exist_ok=True)
        m1.shoal("cluster", "snapshot", "save", str(path))
    saved = [path.read_bytes() for path in snapshots]
    assert b"PRIVATE KEY" in saved[0]
    m1.docker("swarm", "update", "--autolock")
    assert [b"PRIVATE KEY" in path.read_bytes() for path in snapshots[0].parent.iterdir()] == [False]
    first = m1.docker("swarm", "unlock-key", "-q")
    assert first.startswith("SWMKEY-1-")
    assert are_locked_with(first, m1)
    wait_until(lambda: are_locked_with(first, m2, m3), what="every manager seals its keys")
    second = m3.docker("swarm", "unlock-key", "--rotate", "-q")
    assert second != first
    wait_until(lambda: are_locked_with(second, m1, m2, m3), what="every manager needs the new key")
    for daemon in (m1, m2, m3):
        daemon.kill()
    start_all(m1, m2, m3)
    assert [local_state(daemon) for daemon in (m1, m2, m3)] == ["locked"] * 3
    assert "Swarm: locked" in run(("curl", "-sSI", "--unix-socket", str(m1.socket), "http://localhost/_ping"))
    refused = send_request(m1, "GET", "/services")
    assert (refused.status, refused.message.startswith(LOCKED)) == (503, True)
    for key in (first, "SWMKEY-1-nonsense", ""):
        refused = send_request(m1, "POST", "/swarm/unlock", {"UnlockKey": key})
        assert (refused.status, refused.message) == (401, "swarm could not be unlocked: invalid key provided")
    assert answers(m1) == "well"
    run_parallel(lambda daemon: daemon.docker("swarm", "unlock", stdin=second.encode() + b"\n"), (m1, m2, m3))
    wait_managers(m1, *MANAGERS)
    refused = send_request(m1, "POST", "/swarm/unlock", {"UnlockKey": second})
    assert (refused.status, refused.message) == (409, "swarm is not locked")
    m2.docker("swarm", "update", "--autolock=false")
    wait_until(lambda: are_locked_with("", m1, m2, m3), what="every manager unseals its keys")
    assert [path.read_bytes() for path in snapshots] == saved
    m3.kill()
    m3.start()
    assert local_state(m3) in {"active", "pending"}


# -- the CA --------------------------------------------------------------------------------------------------
def issuers(asked: Daemon) -> set[str]:
    return {node["Description"]["TLSInfo"]["CertIssuerPublicKey"] for node in nodes(asked).values()}


def in_progress(asked: Daemon) -> bool:
    return bool(asked.get("/swarm")["RootRotationInProgress"])


def test_the_root_is_rotated_under_all_nodes(cluster: Cluster) -> None:
    m1, m2, _ = three(cluster)
    before, token = m1.docker("swarm", "ca"), m1.docker("swarm", "join-token", "-q", "worker")
    begun = time.monotonic()
    m2.docker("swarm", "ca", "--rotate")
    print(f"rotated in {time.monotonic() - begun:.2f} s")
    shown = m1.docker("swarm", "ca")
    assert shown != before
    assert {node["Description"]["TLSInfo"]["TrustRoot"].strip() for node in nodes(m1).values()} == {shown}
    assert issuers(m1) == {m1.get("/swarm")["TLSInfo"]["CertIssuerPublicKey"]}
    assert m1.docker("swarm", "join-token", "-q", "worker") != token


def test_a_rotation_waits_for_the_node_that_is_away(cluster: Cluster) -> None:
    m1, m2, _ = three(cluster)
    worker, old_token = cluster.daemons["w1"], m1.docker("swarm", "join-token", "-q", "worker")
    worker.kill()
    m1.docker("swarm", "ca", "--rotate", "--detach", "--cert-expiry", "48h")
    assert in_progress(m2)
    wait_until(lambda: len(issuers(m1)) == 2, what="the others have followed")
    m2.kill()
    m2.start()
    wait_until(lambda: nodes(m1)["m2"]["Status"]["State"] == "ready", what="a manager can restart meanwhile")
    assert in_progress(m1)
    worker.start()
    wait_until(lambda: not in_progress(m1), what="the rotation is over")
    assert issuers(m1) == {m1.get("/swarm")["TLSInfo"]["CertIssuerPublicKey"]}
    certificate = str(worker.folder / "data" / "swarm" / "node.crt")
    assert (
        subprocess.run(
            ("openssl", "x509", "-checkend", str(49 * 3600), "-noout", "-in", certificate),
            check=False,
            capture_output=True,
        ).returncode
        == 1
    )
    assert m1.docker("swarm", "join-token", "-q", "worker") != old_token


@pytest.fixture(scope="module")
def external_ca(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Rotate the cluster's root to a CA on another host, and return that CA's directory."""
    m1, directory = cluster.daemons["m1"], tmp_path_factory.mktemp("ca")
    outside = cluster.client("ca")
    make_ca(directory)
    command = (sys.executable, "-m", "testkit.servers.external_ca", str(directory), outside.address, "8888")
    outside.start(*command, log=directory / "log", env={**os.environ, "PYTHONPATH": str(REPOSITORY)})
    url = f"https://{outside.address}:8888/api/v1/cfssl/sign"
    wait_until(
        lambda: run(m1.host.command("curl", "-sSk", "-o", "/dev/null", "-w", "%{http_code}", url)) == "405",
        what="the CA answers",
    )
    m1.docker(
        "swarm", "ca", "--rotate", "--quiet", "--ca-cert", str(directory / "ca.pem"),
        "--external-ca", f"protocol=cfssl,url={url},cacert={directory / 'ca.pem'}",
    )  # fmt: skip
    return directory


def test_an_authority_outside_signs_for_the_nodes(cluster: Cluster, external_ca: Path) -> None:
    m1, _, _ = three(cluster)
    assert m1.docker("swarm", "ca") == (external_ca / "ca.pem").read_text().strip()
    asked = (external_ca / "asked").read_text().splitlines()
    assert {line.split('"CN": "')[1][:25] for line in asked} == {node["ID"] for node in nodes(m1).values()}
    demoted = nodes(m1)["m3"]["ID"]
    m1.docker("node", "demote", demoted)
    wait_managers(m1, "m1", "m2")
    promote(m1, "m3")


@pytest.mark.soak
@pytest.mark.usefixtures("external_ca")
def test_a_swarm_whose_authority_is_lost_comes_back_with_a_ca_of_its_own(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Its snapshot does not hold the CA's key, and no node trusts the new CA: each comes back with a join
    token.
    """
    m1, m2, m3 = three(cluster)
    worker, file = cluster.daemons["w1"], tmp_path / "snapshot"
    assert re.search(r"m\d is the cluster leader, so no forced recovery", m2.offline("recover"))
    assert mentions(worker.offline("recover"), "worker", "host")
    m1.shoal("cluster", "snapshot", "save", str(file))
    for daemon in cluster.daemons.values():
        daemon.kill()
    (m1.folder / "data" / "swarm").rename(tmp_path / "swarm")
    place = ("--advertise-addr", m1.address, "--node", "m1")
    with fails_with("external CA", "--new-ca"):
        m1.offline("restore", str(file), *place)
    assert "shoald rejoin --token TOKEN" in m1.offline("restore", str(file), "--new-ca", *place)
    m1.start()
    wait_until(lambda: m1.docker("node", "ls"), what="it leads")
    token = m1.docker("swarm", "join-token", "-q", "worker")
    for daemon in (m2, m3, worker):
        daemon.offline("rejoin", "--token", token, m1.address)
    start_all(m2, m3, worker)
    wait_managers(m1, "m1")
    promote(m1, "m2", "m3")
