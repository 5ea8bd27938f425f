"""The promise: users who know `docker service ls` know `shoal service ls`: same words in, same words out,
same exit code.

Runs against a dockerd in swarm mode of its own, or against the socket that SHOAL_TEST_SOCKET names: a
one-node swarm, manager, with the image `shoal-test:1`.
"""

import json
import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from integration.clients.both_clis import Clis
from testkit.assertions import mentions
from testkit.forked_cli import shoal
from testkit.waits import wait_until
from testkit.worker_rig import IMAGE, dockerd

ROOT = Path(__file__).resolve().parents[2]
OURS = "SHOAL_TEST_SOCKET"
pytestmark = [pytest.mark.root, pytest.mark.engine]

# `sleep` as the first process does not hear SIGTERM
GRACE = ("--stop-grace-period", "0s")

STACK = f"""
version: "3.8"
services:
  one:
    image: {IMAGE}
    command: sleep 1000
    stop_grace_period: 0s
    secrets: [key]
    configs: [{{source: conf, target: /etc/conf}}]
    networks: [net]
  two:
    image: {IMAGE}
    command: sleep 1000
    stop_grace_period: 0s
networks: {{net: {{}}}}
secrets: {{key: {{file: ./stack.yml}}}}
configs: {{conf: {{file: ./stack.yml}}}}
"""


@pytest.fixture(scope="module")
def clis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Clis]:
    home = tmp_path_factory.mktemp("cli")
    (home / "stack.yml").write_text(STACK)
    if socket := os.environ.get(OURS):
        yield Clis(socket, home)
        return
    # swarm mode and live restore exclude one another; the last flag counts
    with dockerd("cli-test", settings={"live-restore": False}) as rig:
        both = Clis(rig.address.removeprefix("unix://"), home)
        assert "is now a manager" in both.shoal("swarm", "init", "--advertise-addr", "127.0.0.1")
        try:
            yield both
        finally:
            assert both.shoal("swarm", "leave", "--force") == "Node left the swarm."


@pytest.fixture(scope="module")
def populated(clis: Clis) -> Iterator[Clis]:
    """A swarm with something of every kind. `shoal` creates all but the stack."""
    clis.shoal("secret", "create", "-l", "tier=a", "key1", "-", given="s3cret")
    clis.shoal("config", "create", "conf1", "stack.yml")
    clis.shoal("network", "create", "-d", "overlay", "--attachable", "--label", "x=y", "net1")
    quick = ["service", "create", "--detach", "--no-resolve-image", *GRACE]
    clis.shoal(
        *quick,
        "--name",
        "web",
        "--replicas",
        "2",
        "-p",
        "8080-8081:80-81",
        "-p",
        "9000:9000/udp",
        IMAGE,
        "sleep",
        "1000",
    )
    clis.shoal(
        *quick,
        "--name",
        "glob",
        "--mode",
        "global",
        "-l",
        "a=b",
        "--secret",
        "key1",
        "--network",
        "net1",
        IMAGE,
        "sleep",
        "1000",
    )
    clis.shoal(
        *quick, "--name", "none", "--constraint", "node.role==worker", "--replicas-max-per-node", "2", IMAGE
    )
    clis.shoal(*quick, "--name", "job", "--mode", "replicated-job", "--replicas", "2", IMAGE, "true")
    clis.shoal(
        *quick, "--name", "talk", IMAGE, "sh", "-c", "for i in 1 2 3; do echo out $i; done; sleep 1000"
    )
    code, _, errors = clis.run(
        "docker", "stack", "deploy", "--resolve-image", "never", "-c", "stack.yml", "shop"
    )
    assert code == 0, errors
    names = ["web", "glob", "talk", "shop_one", "shop_two"]
    wait_until(lambda: all(_settled(clis, name) for name in names), what="every service runs")
    wait_until(
        lambda: "(2/2 completed)" in clis.shoal("service", "ls", "-f", "name=job"), what="the job is complete"
    )
    yield clis
    clis.shoal("stack", "rm", "--detach=false", "shop")
    clis.shoal("service", "rm", "web", "glob", "none", "job", "talk")
    clis.shoal("secret", "rm", "key1")
    clis.shoal("config", "rm", "conf1")
    wait_until(lambda: clis.run("shoal", "network", "rm", "net1")[0] == 0, what="the network is free")


def _settled(clis: Clis, name: str) -> bool:
    running, wanted = (
        clis.shoal("service", "ls", "-f", f"name={name}", "--format", "{{.Replicas}}").split()[0].split("/")
    )
    return running == wanted


def ageless(text: str) -> str:
    """Ages move on between two commands."""
    text = re.sub(r"(less than a second|about an? \w+|\d+ \w+) ago", "AGO", text, flags=re.IGNORECASE)
    return re.sub(r" +", " ", text)


SAME = [
    "service ls",
    "service ls -q",
    "service ls --filter name=web",
    "service ls --filter mode=global --format json",
    "service ls --format {{.ID}}|{{.Name}}|{{.Mode}}|{{.Replicas}}|{{.Image}}|{{.Ports}}",
    "service ls --format table\\ {{.Name}}\\t{{.Ports}}",
    'service ls --format {{.Name|upper|printf\\ "%-10s"}}!',
    "service ls --format {{json\\ .}}",
    "service ls --format raw",
    "service ls --format table\\ {{upper\\ .Name}}\\t{{truncate\\ .ID\\ 3}}",
    "service list",
    "service ps web",
    "service ps web glob",
    "service ps --no-trunc --no-resolve none",
    "service ps -q web",
    "service ps -f desired-state=running --format json web",
    "service ps --format {{.Name}}\\ {{json\\ .Error}} web talk",
    "service inspect web glob",
    (
        "service inspect -f {{json\\ .UpdateStatus}}{{json\\ "
        ".Spec.TaskTemplate.ContainerSpec.Command}}{{.Spec.UpdateConfig}} web"
    ),
    "service inspect -f {{.Spec.TaskTemplate.RestartPolicy.Delay}}\\ {{.Version}}\\ {{.Spec.Labels}} glob",
    "service inspect --format json web",
    "service inspect --format {{.Spec.Name}}\\ {{json\\ .Endpoint.Ports}} web",
    "service inspect --format {{range\\ .Endpoint.Ports}}{{.PublishedPort}}\\ {{end}} web",
    "service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Image}}\\ {{.CreatedAt}} web",
    "node ls",
    "node ls -q",
    "node ls --format json",
    "node ls --format {{.Self}}\\ {{.TLSStatus}}\\ {{.ManagerStatus}}",
    "node ls --filter role=manager",
    "node inspect self",
    "node inspect self --format {{.Status.Addr}}\\ {{.Spec.Role}}",
    "node ps",
    "node ps self --filter desired-state=running -q",
    "stack ls",
    "stack ls --format json",
    "stack services shop",
    "stack services -q shop",
    "stack ps shop",
    "stack ps --format json shop",
    "secret ls",
    "secret ls -q",
    'secret ls --format {{.Name}}\\ {{.Labels}}\\ {{.Label\\ "tier"}}',
    "secret ls --format {{json\\ .}}",
    "secret inspect key1",
    "secret inspect -f {{.Spec.Labels}} key1",
    "config ls --filter name=conf1",
    "config ls --format json",
    "config inspect conf1",
    'config inspect -f {{printf\\ "%.8s"\\ .Spec.Data}} conf1',
    "network ls",
    "network ls --filter driver=overlay --format json",
    "network ls --no-trunc -q",
    "network ls --format {{json\\ .}}",
    "network inspect net1",
    "network inspect -f {{.ID}}\\ {{.IPAM.Config}}\\ {{.Containers}} net1",
    "swarm join-token -q worker",
    "swarm join-token -q manager",
    "swarm ca",
    "info --format {{.Swarm.NodeID}}\\ {{.Swarm.ControlAvailable}}\\ {{.NCPU}}",
    "version --format {{.Server.Version}}",
]


@pytest.mark.parametrize("line", SAME)
def test_both_commands_say_the_same(populated: Clis, line: str) -> None:
    words = [word.replace("\0", " ") for word in line.replace("\\ ", "\0").split()]
    theirs, ours = (populated.run(program, *words) for program in ("docker", "shoal"))
    assert (ours[0], ours[2].strip()) == (theirs[0], theirs[2].strip())
    if "inspect" in words and (
        "json" in words or not any(word.startswith(("-f", "--format")) for word in words)
    ):
        found, expected = json.loads(ours[1]), json.loads(theirs[1])
        if words[0] == "network" and "Status" not in expected[0]:
            found[0].pop("Status", None)  # from API 1.52, which an older Docker CLI doesn't use
        assert found == expected
    else:
        assert ageless(ours[1]) == ageless(theirs[1])


REFUSED = [
    "service inspect nosuch",
    "service rm nosuch1 nosuch2",
    "service ps nosuch",
    "service ps web nosuch",
    "service update nosuch",
    "service scale -d nosuch=3",
    "service scale -d web=x",
    "service scale -d glob=3",
    "service rollback -d web",
    "service logs nosuch",
    "service create --detach --no-resolve-image --name web shoal-test:1",
    "service create --detach --no-resolve-image --name x --network nosuch shoal-test:1",
    "service create --detach --no-resolve-image --name x --secret nosuch shoal-test:1",
    "service create --detach --no-resolve-image --name bad/name shoal-test:1",
    "service ls --filter bogus=1",
    "node inspect nosuch",
    "node ps nosuch",
    "node update --availability odd self-is-no-name",
    "node rm nosuch",
    "node demote nosuch",
    "swarm init",
    "swarm leave",
    "swarm join --token x 127.0.0.1:2377",
    "swarm unlock-key",
    "secret rm key1",
    "secret rm nosuch",
    "secret inspect nosuch",
    "config create conf1 stack.yml",
    "config inspect nosuch",
    "network inspect nosuch",
    "network create -d overlay net1",
    "network create --subnet 10.1.0.0/16 --gateway 10.2.0.1 x",
    "stack ps nosuch",
    "stack services nosuch",
    "stack rm nosuch",
    "task-is-no-noun ls",
    "service ls --bogus",
    "service ls -x",
    "service create --replicas x shoal-test:1",
    "service rm",
]


@pytest.mark.parametrize("line", REFUSED)
def test_both_commands_refuse_alike(populated: Clis, line: str) -> None:
    theirs, ours = (populated.run(program, *line.split()) for program in ("docker", "shoal"))
    assert ours[0] == theirs[0], (ours, theirs)
    assert ageless(ours[1]) == ageless(theirs[1])
    told, said = (_first_lines(one[2]) for one in (theirs, ours))
    assert said == told


def _first_lines(text: str) -> list[str]:
    """What was said before the usage, but for the name of the command, and gRPC's code in front of a
    manager's refusal.
    """
    told = re.split(r"\n(?:Usage:|Run ')", text)[0]
    told = re.sub(r"rpc error: code = \w+ desc = ", "", told)
    return sorted(line.strip().replace("docker", "shoal") for line in told.splitlines() if line.strip())


@pytest.mark.skipif(OURS in os.environ, reason="the daemon is Shoal")
@pytest.mark.parametrize(
    "line",
    [
        f"service create --no-resolve-image --name new {IMAGE}",
        "service update --no-resolve-image --env-add A=1 web",
        "service scale web=3",
        "service rollback web",
        "stack deploy --resolve-image never -c stack.yml other",
        "stack history shop",
        "up -d -f stack.yml -p other",
    ],
)
def test_command_that_deploys_or_waits_refuses_dockerd_and_changes_nothing(
    populated: Clis, line: str
) -> None:
    def list_specs() -> dict[str, object]:
        services = json.loads(
            populated.shoal("service", "inspect", *populated.shoal("service", "ls", "-q").split())
        )
        return {service["ID"]: service["Spec"] for service in services}

    before = list_specs()
    assert mentions(populated.shoal_fails(*line.split()), "Docker", "-H", "swarm adopt")
    assert list_specs() == before


def test_logs_come_with_their_task_and_node_or_raw(populated: Clis) -> None:
    lines = populated.shoal("service", "logs", "talk").splitlines()
    assert [line.partition(" | ")[2] for line in lines] == ["out 1", "out 2", "out 3"]
    assert re.fullmatch(r"talk\.1\.[0-9a-z]{12}@\S+ +", lines[0].partition("| ")[0])
    assert populated.shoal("service", "logs", "--raw", "--tail", "1", "talk") == "out 3"
    assert re.match(
        r"\d{4}-\d\d-\d\dT\S+Z talk\.1@",
        populated.shoal("service", "logs", "-t", "-n", "1", "--no-task-ids", "talk"),
    )
    task = populated.shoal("service", "ps", "-q", "talk")
    assert populated.shoal("task", "logs", "--raw", "-n", "2", task).splitlines() == ["out 2", "out 3"]
    theirs = populated.run("docker", "service", "logs", "--no-trunc", "talk")[1]
    assert populated.run("shoal", "service", "logs", "--no-trunc", "talk")[1] == theirs


def test_followed_logs_show_lines_as_they_are_written(populated: Clis) -> None:
    process = populated.start("service", "logs", "-f", "--raw", "talk")
    assert process.stdout is not None
    assert [process.stdout.readline() for _ in range(3)] == ["out 1\n", "out 2\n", "out 3\n"]
    process.send_signal(signal.SIGINT)
    process.communicate()
    assert process.returncode == 0


def test_events_tell_of_services_with_their_names(clis: Clis) -> None:
    since = str(int(time.time()) - 1)
    clis.shoal("service", "create", "-d", "--no-resolve-image", "--name", "seen", "--replicas", "0", IMAGE)
    clis.shoal("service", "rm", "seen")
    line = [
        "events",
        "--since",
        since,
        "--until",
        "0s",
        "--filter",
        "type=service",
        "--format",
        "{{.Action}} {{.Actor.Attributes.name}}",
    ]
    wait_until(
        lambda: clis.shoal(*line).splitlines()[-2:] == ["create seen", "remove seen"],
        what="both events are told",
    )


def test_a_stack_file_error_names_file_and_line(clis: Clis, tmp_path: Path) -> None:
    broken = tmp_path / "broken.yml"
    broken.write_text("services:\n  x:\n    imagee: y\n")
    assert re.search(r"broken\.yml:3: .*imagee", clis.shoal_fails("stack", "deploy", "-c", str(broken), "st"))
    assert "No such file" in clis.shoal_fails("stack", "deploy", "-c", str(tmp_path / "none.yml"), "st")


def test_nodes_and_the_swarm_are_changed(clis: Clis) -> None:
    name = clis.shoal("node", "ls", "--format", "{{.Hostname}}")
    assert clis.shoal("node", "update", "--label-add", "rack=1", "--availability", "pause", name) == name
    assert (
        clis.shoal("node", "inspect", "self", "-f", "{{.Spec.Labels.rack}} {{.Spec.Availability}}")
        == "1 pause"
    )
    clis.shoal("node", "update", "--label-rm", "rack", "--availability", "active", name)
    assert clis.shoal("node", "promote", name).endswith("is already a manager.")
    assert clis.shoal("swarm", "update", "--task-history-limit", "4") == "Swarm updated."
    before = clis.shoal("swarm", "join-token", "-q", "worker")
    assert clis.shoal("swarm", "join-token", "-q", "--rotate", "worker") != before
    assert f"{name}" in clis.shoal("node", "inspect", "--pretty", "self")


def test_the_shell_completes_names_from_the_swarm(populated: Clis) -> None:
    def completed(*words: str) -> list[str]:
        env = {
            **populated.env,
            "COMP_WORDS": " ".join(words),
            "COMP_CWORD": str(len(words) - 1),
            "_SHOAL_COMPLETE": "bash_complete",
        }
        done = shoal(env={**env, "SHOAL_HOST": populated.socket})
        assert done.returncode == 0, done.stderr
        return [line.partition(",")[2] for line in done.stdout.decode().split()]

    def completes(line: str, name: str) -> None:
        """The command gives a busy daemon up after half a second."""
        wait_until(lambda: completed("shoal", *line.split(" ")) == [name], what=f"{name} completes {line}")

    completes("service ps w", "web")
    completes("stack rm ", "shop")
    completes("secret inspect key1", "key1")
    completes("service create --network net", "net1")
    assert completed("shoal", "-H", "/nowhere.sock", "service", "ps", "") == []
