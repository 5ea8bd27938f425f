"""Debian's docker command line of 2020 (20.10, API 1.41) on a real cluster: a walk through every resource of
the swarm.

What it asks for is what the newer client asks for, which test_cluster_docker.py tries in more ways.
"""

import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.assertions import fails_with
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed, run
from testkit.engine_choice import skip_without_dockerd
from testkit.waits import wait_until

OLD = "/usr/bin/docker"
pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.skipif(
        not os.path.exists(OLD), reason=f"needs Debian's docker CLI at {OLD} (apt-get install docker.io)"
    ),
]
IMAGE = "shoal-lab"
QUICK = ("--detach", "--no-resolve-image", "--stop-grace-period", "0s")
Cli = Callable[..., str]


@pytest.fixture
def cli(manager: Daemon, tidy: None, tmp_path: Path) -> Cli:
    """The old client on a manager."""
    env = {**os.environ, "HOME": str(tmp_path), "DOCKER_CONFIG": str(tmp_path)}

    def docker(*words: str, stdin: bytes | None = None) -> str:
        return run((OLD, "-H", manager.url, *words), stdin=stdin, env=env)

    if not docker("version", "--format", "{{.Client.Version}}").startswith("20."):
        pytest.skip(f"{OLD} is not the client of 2020")
    return docker


@pytest.mark.soak
def test_nodes_and_the_swarm_are_shown_and_changed(cli: Cli, cluster: Cluster) -> None:
    assert cli("version", "--format", "{{.Client.APIVersion}}") == "1.41"
    assert cli("node", "ls", "--format", "{{.Hostname}} {{.Status}}").split("\n") == sorted(
        f"{name} Ready" for name in cluster.daemons
    )
    assert "Leader" in cli("node", "ls")
    assert cli("node", "inspect", "self", "--format", "{{.Description.Hostname}}") == "m1"
    assert "Hostname" in cli("node", "inspect", "--pretty", "w1")
    cli("node", "update", "--label-add", "disk=ssd", "w1")
    assert cli("node", "ls", "--filter", "node.label=disk=ssd", "--format", "{{.Hostname}}") == "w1"
    cli("node", "update", "--label-rm", "disk", "w1")
    assert "SWMTKN-1-" in cli("swarm", "join-token", "worker")
    cli("swarm", "update", "--task-history-limit", "4")
    # this client leaves the swarm's settings out while the node has to report trouble, as in an election
    wait_until(lambda: "Task History Retention Limit: 4" in cli("info"), what="the new limit is shown")
    cli("swarm", "update", "--task-history-limit", "5")


@pytest.mark.soak
def test_a_service_lives_from_create_to_rm_with_all_that_it_uses(
    cli: Cli, manager: Daemon, cluster: Cluster
) -> None:
    skip_without_dockerd()
    begun = cli("info", "--format", "{{.SystemTime}}")
    cli("secret", "create", "--label", "a=b", "password", "-", stdin=b"hunter2")
    cli("config", "create", "page", "-", stdin=b"hello")
    cli("network", "create", "-d", "overlay", "--attachable", "front")
    assert cli("secret", "ls", "--filter", "label=a=b", "--format", "{{.Name}}") == "password"
    assert "hello" in cli("config", "inspect", "--pretty", "page")
    assert cli("network", "ls", "--filter", "driver=overlay", "--format", "{{.Name}}").split() == [
        "front",
        "ingress",
    ]
    assert "10." in cli("run", "--rm", "--network", "front", IMAGE, "ip", "addr"), (
        "a container joins a network that was just made"
    )

    uses = (
        "--secret",
        "password",
        "--config",
        "source=page,target=/page",
        "--network",
        "front",
        "--constraint",
        "node.hostname==w1",
    )
    create = (
        "service",
        "create",
        "--no-resolve-image",
        "--stop-grace-period",
        "0s",
        "--update-monitor",
        "100ms",
    )
    reads = ("sh", "-c", "cat /run/secrets/password /page; echo; exec sleep 1000")
    made = cli(*create, "--name", "web", *uses, "-p", "8401:80", IMAGE, *reads)
    assert "converged" in made
    assert (
        cli("service", "ls", "--format", "{{.Name}} {{.Mode}} {{.Replicas}} {{.Ports}}")
        == "web replicated 1/1 *:8401->80/tcp"
    )
    assert "Replicas:\t1" in cli("service", "inspect", "--pretty", "web")
    with subprocess.Popen(
        (OLD, "-H", manager.url, "service", "logs", "-f", "--raw", "web"), stdout=subprocess.PIPE
    ) as follow:
        assert follow.stdout is not None
        assert follow.stdout.readline() == b"hunter2hello\n"
        follow.kill()
    assert cli("service", "logs", "--timestamps", "--details", "--tail", "1", "web").endswith("hunter2hello")
    with pytest.raises(CommandFailed, match="in use by the following service: web"):
        cli("secret", "rm", "password")

    cli("service", "update", "--env-add", "COLOUR=blue", "--quiet", "web")
    spec = json.loads(cli("service", "inspect", "web"))[0]
    assert spec["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["COLOUR=blue"]
    wait_until(
        lambda: manager.get("/services/web")["UpdateStatus"]["State"] == "completed",
        what="the update is complete",
    )
    assert len(cli("service", "ps", "-q", "web").split()) == 2
    cli("service", "rollback", "--detach", "web")
    assert (
        "Env" not in json.loads(cli("service", "inspect", "web"))[0]["Spec"]["TaskTemplate"]["ContainerSpec"]
    )
    cli("service", "scale", "--detach", "web=0")
    assert cli("service", "rm", "web") == "web"
    cli("secret", "rm", "password")
    cli("config", "rm", "page")
    wait_until(lambda: cli("network", "rm", "front"), what="the network goes")
    ended = cli("info", "--format", "{{.SystemTime}}")
    told = cli(
        "events", "--since", begun, "--until", ended, "--filter", "type=service", "--format", "{{.Action}}"
    ).split()
    assert (told[0], told[-1]) == ("create", "remove")


@pytest.mark.soak
def test_a_job_completes_and_what_no_node_takes_says_why(cli: Cli) -> None:
    cli(
        "service",
        "create",
        "--no-resolve-image",
        "--quiet",
        "--name",
        "job",
        "--mode",
        "replicated-job",
        IMAGE,
        "true",
    )
    assert cli("service", "ls", "--filter", "name=job", "--format", "{{.Replicas}}") == "0/1 (1/1 completed)"
    cli(
        "service",
        "create",
        *QUICK,
        "--name",
        "nowhere",
        "--constraint",
        "node.labels.disk==ssd",
        IMAGE,
        "sleep",
        "1000",
    )
    wait_until(
        lambda: "no suitable node" in cli("service", "ps", "--no-trunc", "nowhere"), what="it is said why"
    )
    with fails_with("node.colour", "node.hostname"):
        cli("service", "create", *QUICK, "--constraint", "node.colour==red", IMAGE)


def test_a_stack_comes_and_goes(cli: Cli, manager: Daemon, tmp_path: Path) -> None:
    file = tmp_path / "stack.yml"
    web = f"  web: {{image: {IMAGE}, command: sleep 1000, stop_grace_period: 0s, networks: [front]}}\n"
    file.write_text(f'version: "3.8"\nservices:\n{web}networks: {{front: }}\n')
    cli("stack", "deploy", "--resolve-image", "never", "-c", str(file), "shop")
    manager.wait_running("shop_web", 1)
    assert cli("stack", "ls", "--format", "{{.Name}} {{.Services}}") == "shop 1"
    assert cli("stack", "services", "shop", "--format", "{{.Replicas}}") == "1/1"
    assert len(cli("stack", "ps", "-q", "shop").split()) == 1
    cli("stack", "rm", "shop")
    wait_until(
        lambda: "shop_front" not in {one["Name"] for one in manager.get("/networks")},
        what="the network goes too",
    )
