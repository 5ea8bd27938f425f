"""Daemons without CAP_NET_ADMIN: what they say of it, and that published ports hold what they promise all the
same.
"""

import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.commands import run
from testkit.doctor import MACHINE_DEPENDENT_SUBJECTS
from testkit.drain_rig import PORT, Drill
from testkit.netlab import IMAGE
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
WHY = "CAP_NET_ADMIN"


@pytest.fixture(scope="module")
def manager(archive: Path) -> Iterator[Daemon]:
    """The only node of a swarm, with a service that answers at a published port."""
    folder = Path(tempfile.mkdtemp(prefix="shoal-user-"))
    with Cluster("userone", folder, network="10.89.1") as cluster:
        node = cluster.bring_up(managers=1, workers=0, archive=archive, image=IMAGE, without="net_admin")
        flags = ("--name", "web", "--detach", "--stop-grace-period", "0s", "--publish", f"{PORT}:80")
        node.docker("service", "create", *flags, IMAGE, "httpd", "-f", "-h", "/etc")
        client, url = cluster.client(), f"http://{node.address}:{PORT}/hostname"
        node.wait_running("web", 1)
        wait_until(lambda: run(client.command("curl", "-sfm5", url)), what="the published port answers")
        yield node
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="module")
def drill() -> Iterator[Drill]:
    folder = Path(tempfile.mkdtemp(prefix="shoal-user-"))
    with Drill(
        folder,
        tag="userit",
        network="10.89.0",
        drain_timeout="1s",
        replicas=4,
        pause=0.1,
        without="net_admin",
    ) as running:
        running.deploy("polite")
        yield running
    shutil.rmtree(folder, ignore_errors=True)


def test_it_says_so_in_the_log_in_info_in_node_inspect_and_to_the_doctor(manager: Daemon) -> None:
    assert mentions(manager.log.read_text(), "data plane", "userspace", WHY, "Published ports")
    warnings = json.loads(manager.docker("info", "--format", "{{json .Warnings}}"))
    assert any(mentions(warning, "userspace", WHY, "Overlay networks") for warning in warnings)
    assert WHY in manager.docker("node", "inspect", "--format", "{{.Status.Message}}", "m1")
    flags = (
        "-H",
        manager.url,
        "--data-root",
        str(manager.folder / "data"),
        "--exec-root",
        str(manager.folder / "run"),
    )
    command = (
        sys.executable,
        "-m",
        "node_agent.main",
        *flags,
        "--pidfile",
        str(manager.folder / "run" / "shoald.pid"),
    )
    command = manager.host.command(*command, "doctor", "--format", "json")
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=REPOSITORY)
    found = json.loads(done.stdout)
    assert [one["Text"] for one in found if one["Level"] == "fail"] == []
    # The rig's own engine runs without live-restore.
    warnings = [
        one["Text"]
        for one in found
        if one["Level"] == "warn" and one["About"] not in MACHINE_DEPENDENT_SUBJECTS
    ]
    assert [text for text in warnings if WHY not in text and not mentions(text, "live-restore")] == []
    (said,) = [one for one in found if one["About"] == "data plane"]
    assert said["Level"] == "warn"
    assert mentions(said["Text"], "userspace", WHY)


@pytest.mark.soak
def test_no_request_fails_through_updates_a_drained_node_fewer_replicas_and_a_killed_daemon(
    drill: Drill,
) -> None:
    second = drill.cluster.daemons["m2"]

    def restart() -> None:
        second.kill()
        second.start(without="net_admin")
        wait_until(lambda: second.get("/nodes"), what="it is a manager again")

    with drill.traffic():
        phases = [
            drill.phase(
                "update", drill.update
            ),  # test_network_drain has the other order; to what balances they are the same
            drill.phase("daemon killed and started", restart),
            drill.phase("node drained", lambda: drill.drain("m2")),
            drill.phase("four replicas to two", lambda: drill.scale(2)),
        ]
    drill.activate("m2")
    for phase in phases:
        print(phase)
    assert [str(phase) for phase in phases if phase.failures] == []


@pytest.mark.soak
def test_a_killed_task_costs_nothing_once_its_end_is_known(drill: Drill) -> None:
    def kill() -> None:
        task = drill.manager.tasks("web")[0]
        daemon = next(
            one for one in drill.cluster.daemons.values() if drill.node_id(one.name) == task["NodeID"]
        )
        assert daemon.host_engine is not None
        daemon.host_engine.docker("kill", task["Status"]["ContainerStatus"]["ContainerID"])
        wait_until(
            lambda: task["ID"] not in {one["ID"] for one in drill.manager.tasks("web")},
            what="its end is known",
        )
        drill.manager.wait_running("web", 2)

    with drill.traffic() as traffic:
        killed = drill.phase("task killed", kill)

        def is_known_everywhere() -> bool:
            last = traffic.between(time.monotonic() - 1, time.monotonic())
            return len({one.via for one in last}) == 3 and not any(one.failed for one in last)

        wait_until(is_known_everywhere, what="each node has answered for a second")
        after = drill.phase("afterwards", lambda: None, after=3.0)
    print(killed, after, sep="\n")
    assert after.failures == [], str(after)


def test_a_service_on_an_overlay_waits_and_says_why(manager: Daemon) -> None:
    manager.docker("network", "create", "-d", "overlay", "--attachable", "front")
    manager.docker(
        "service", "create", "--name", "shop", "--network", "front", "--detach", IMAGE, "sleep", "1000"
    )

    def waits() -> bool:
        return mentions(
            manager.docker("service", "ps", "--no-trunc", "--format", "{{.Error}}", "shop"),
            "overlay networks",
            "1 node",
        )

    wait_until(waits, what="its task says why it waits")
    assert mentions(manager.shoal("service", "why", "shop"), "overlay networks", "m1", "userspace")
    with fails_with(WHY):
        manager.docker("run", "--rm", "--network", "front", IMAGE, "true")
    manager.docker("service", "rm", "shop")


def test_leaving_frees_the_ports_and_leaves_no_process(manager: Daemon) -> None:
    assert f":{PORT} " in manager.host.run("ss", "-Htln")
    manager.docker("swarm", "leave", "--force")
    assert f":{PORT} " not in manager.host.run("ss", "-Htln")
    assert not (manager.folder / "run" / "network" / "balance.sock").exists()


@pytest.mark.soak
def test_a_demoted_manager_that_leaves_frees_them_too(drill: Drill) -> None:
    third = drill.cluster.daemons["m3"]
    drill.manager.docker("node", "demote", "m3")
    wait_until(
        lambda: third.docker("info", "--format", "{{.Swarm.ControlAvailable}}") == "false",
        what="it is a worker",
    )
    third.docker("swarm", "leave")
    assert f":{PORT} " not in third.host.run("ss", "-Htln")
    assert not (third.folder / "run" / "network" / "balance.sock").exists()
