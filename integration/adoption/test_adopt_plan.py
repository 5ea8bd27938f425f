"""`shoal swarm adopt plan` reads a running swarm of Docker's, and leaves it as it is."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.docker_swarm import DockerSwarm
from node_agent.host_tools.adoption.swarm_reader import read_swarm
from testkit.api_client import get
from testkit.cluster_rig import REPOSITORY
from testkit.images import FOREVER
from testkit.netlab import Engine, Lab
from testkit.waits import wait_until

pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.soak,  # integration/adoption/test_adopt_migration.py plans each time
]


@pytest.fixture(scope="module")
def swarm(archive: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[DockerSwarm]:
    """A manager and a worker, each with a task of a published service; on the worker a container that joined
    their network.
    """
    with Lab("plan") as lab:
        made = DockerSwarm(
            lab, tmp_path_factory.mktemp("plan"), "10.98.0", archive=archive, image="lab", workers=1
        )
        manager, worker = made.nodes.values()
        manager.docker(
            "network", "create", "--driver", "overlay", "--attachable", "--subnet", "10.0.5.0/24", "app"
        )
        service = (
            "--detach",
            "--no-resolve-image",
            "--name",
            "web",
            "--mode",
            "global",
            "--network",
            "app",
            "--publish",
            "8080:80",
        )
        manager.docker("service", "create", *service, "lab", *FOREVER)
        wait_until(
            lambda: [task["Status"]["State"] for task in get(manager.socket, "/tasks")] == ["running"] * 2,
            what="both tasks run",
        )
        worker.docker("run", "--detach", "--name", "probe", "--network", "app", "lab", *FOREVER)
        yield made


def daemon(engine: Engine) -> tuple[str, ...]:
    """Shoal's daemon on that host, as it would be started."""
    folder = engine.folder / "shoal"
    file = engine.folder / "shoal.json"
    file.write_text(
        json.dumps(
            {"engine": f"unix://{engine.socket}", "data-root": f"{folder}/data", "exec-root": f"{folder}/run"}
        )
    )
    return engine.host.command(sys.executable, "-m", "node_agent.main", "--config-file", str(file))


def adopt(swarm: DockerSwarm, *arguments: str, way: str) -> subprocess.CompletedProcess[str]:
    (manager,) = swarm.managers
    command = (
        *daemon(manager),
        "adopt",
        *arguments,
        "--from",
        f"unix://{manager.socket}",
        "--remote-shell",
        way,
    )
    environment = {**os.environ, "COLUMNS": "100"}
    return subprocess.run(
        command, capture_output=True, text=True, check=False, cwd=REPOSITORY, env=environment
    )


def state(swarm: DockerSwarm) -> object:
    """All that a plan could have changed: the swarm's objects with their versions, containers, rules,
    addresses, files.
    """
    old = read_swarm(f"unix://{swarm.managers[0].socket}", now=time.time_ns())
    hosts = [
        (
            {
                one["Id"]: get(engine.socket, f"/containers/{one['Id']}/json")["State"]
                for one in get(engine.socket, "/containers/json?all=1")
            },
            [
                engine.host.run(*command.split())
                for command in (
                    "iptables -S",
                    "iptables -t nat -S",
                    "nft list tables",
                    "ip -4 -o addr",
                    "ip route",
                    "ip rule",
                )
            ],
            (engine.folder / "shoal").exists(),
        )
        for engine in swarm.nodes.values()
    ]
    return old.swarm, old.nodes, old.services, old.tasks, old.networks, hosts


def test_a_swarm_is_planned_for_and_nothing_changes(swarm: DockerSwarm, tmp_path: Path) -> None:
    worker = swarm.nodes["dw1"]
    way = tmp_path / "way"
    way.write_text(
        f'#!/bin/sh\nshift\nexec {" ".join(daemon(worker))} "$@"\n'
    )  # in place of ssh; without the word `shoald`
    way.chmod(0o755)
    before = state(swarm)

    done = adopt(swarm, "plan", "--format", "json", way=str(way))
    found = json.loads(done.stdout)
    assert (done.returncode, found["InTheWay"]) == (0, []), done.stderr
    (web,) = found["There"]["Services"]
    assert (web["Name"], web["Running"], len(web["Nodes"]), web["Ports"]) == ("web", 2, 2, ["*:8080->80/tcp"])
    assert [host["Plain"] for host in found["Hosts"].values() if "Plain" in host] == [{"probe": ["app"]}]

    nowhere = " ".join(worker.host.command("env", "PATH=/nowhere"))
    for command in ("plan", "run"):
        done = adopt(swarm, command, way=nowhere)
        assert (done.returncode, "not installed" in done.stdout + done.stderr) == (1, True), command
    assert state(swarm) == before
