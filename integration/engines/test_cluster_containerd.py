"""A swarm whose node runs its tasks on containerd alone: no dockerd is there."""

import asyncio
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from integration.clients.test_cluster_exec import Terminal
from integration.installation.test_doctor import shoald
from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed, run
from testkit.containerd_rig import IMAGE, Containerd, isolated_containerd, load_image, needs_containerd
from testkit.doctor import assert_doctor_is_clean
from testkit.images import saved_image
from testkit.registry import log_in, push, serve_registry
from testkit.waits import wait_until

pytestmark = [pytest.mark.engine, pytest.mark.root, needs_containerd]
SERVES = ("sh", "-c", "while true; do printf 'HTTP/1.0 200 OK\\r\\n\\r\\n%s' $HOSTNAME | nc -l -p 8000; done")


@pytest.fixture(scope="module")
def containerd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Daemon, Containerd]]:
    folder = tmp_path_factory.mktemp("cd")
    with Cluster("cd", folder, network="10.90.0") as cluster:
        daemon = cluster.add("m1")
        place = folder / "containerd"
        place.mkdir()
        with isolated_containerd(daemon.host.command(), folder=place, namespace="shoal") as containerd:
            asyncio.run(load_image(containerd))
            runtime = folder / "runtime"
            runtime.write_text(f'#!/bin/sh\ntouch {folder}/asked\nexec runc "$@"\n')
            runtime.chmod(0o755)
            runtimes = json.dumps({"mine": {"path": str(runtime)}})
            daemon.start(
                "--engine", f"containerd://{containerd.socket}", "--engine-option", f"runtimes={runtimes}"
            )
            daemon.enter("init", "--advertise-addr", daemon.address)
            yield daemon, containerd
            daemon.stop()


@pytest.fixture
def node(containerd: tuple[Daemon, Containerd]) -> Daemon:
    return containerd[0]


def test_services_on_a_network_are_reached_by_name_and_by_published_port(node: Daemon) -> None:
    node.docker("network", "create", "--driver", "overlay", "front")
    on_front = ("service", "create", "--detach", "--no-resolve-image", "--network", "front")
    node.docker(*on_front, "--name", "web", "--replicas", "2", "--publish", "8080:8000", IMAGE, *SERVES)
    node.wait_running("web", 2)
    names = wait_until(lambda: two_names(node), what="both tasks answer")
    assert_doctor_is_clean(node)
    asks = (
        "while true; do wget -q -O - http://web:8000 > /tmp/said && break; sleep 0.2; done; touch "
        "/tmp/done; sleep 100000"
    )
    node.docker(
        *on_front,
        "--name",
        "asks",
        "--health-cmd",
        "test -e /tmp/done",
        "--health-interval",
        "300ms",
        IMAGE,
        "sh",
        "-c",
        asks,
    )
    node.wait_running("asks", 1)
    assert len(names) == 2
    node.docker("service", "rm", "asks")  # three checks a second slow down all later tests


def test_a_new_network_has_the_addresses_of_one_that_is_gone(node: Daemon) -> None:
    """A stack that is removed and deployed again, with tasks whose containers are still there."""
    for name in ("before", "after"):
        made = ("network", "create", "--driver", "overlay", "--subnet", "10.77.0.0/24", name)
        wait_until(lambda made=made: node.docker(*made), what="the one before has gone from the swarm")
        on_it = ("--detach", "--no-resolve-image", "--stop-grace-period", "0s", "--network", name)
        node.docker("service", "create", "--name", f"on-{name}", *on_it, IMAGE, "sleep", "100000")
        node.wait_running(f"on-{name}", 1)
        node.docker("service", "rm", f"on-{name}")
        node.docker("network", "rm", name)


def test_a_service_names_its_runtime_and_mounts_a_part_of_an_image(
    node: Daemon, containerd: tuple[Daemon, Containerd]
) -> None:
    part = f"type=image,source={IMAGE},target=/part,image-subpath=etc"
    created = (
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--name",
        "special",
        "--runtime",
        "mine",
        "--mount",
        part,
    )
    node.shoal(*created, IMAGE, "sleep", "100000")
    (task,) = node.wait_running("special", 1)
    assert node.docker("exec", task["Status"]["ContainerStatus"]["ContainerID"], "ls", "/part") == "passwd"
    assert (node.folder.parent / "asked").exists()
    node.shoal(
        *(word.replace("special", "odd").replace("mine", "runsc") for word in created),
        IMAGE,
        "sleep",
        "100000",
    )
    wait_until(
        lambda: "invalid runtime name: runsc" in node.docker("service", "ps", "--no-trunc", "odd"),
        what="it is refused",
    )


def two_names(node: Daemon) -> set[str]:
    """A task takes one connection at a time: between two it refuses."""
    said = {answer(node, 8080) for _ in range(6)} - {""}
    return said if len(said) == 2 else set()


def test_a_private_image_is_pulled_only_with_credentials(node: Daemon, tmp_path: Path) -> None:
    with serve_registry([node.host], tmp_path / "registry") as registry:
        push(node.host, saved_image(tmp_path, "any", {"Cmd": ["sleep", "100000"]}), "private/app:1")
        image = f"{registry}/private/app:1"
        node.docker(
            "service",
            "create",
            "--detach",
            "--no-resolve-image",
            "--name",
            "refused",
            "--restart-condition",
            "none",
            image,
        )
        wait_until(
            lambda: "access denied" in node.docker("service", "ps", "--no-trunc", "refused"),
            what="it is refused",
        )
        with_login = ("--config", str(log_in(tmp_path)), "service", "create", "--with-registry-auth")
        node.docker(*with_login, "--detach", "--no-resolve-image", "--name", "private", image)
        node.wait_running("private", 1)


def test_images_come_and_go_by_dockers_commands(node: Daemon, archive: Path, tmp_path: Path) -> None:
    with serve_registry([node.host], tmp_path / "registry") as registry:
        image = f"{registry}/made:1"
        made = node.docker("import", "-c", "ENV PATH=/bin", "-c", "CMD sleep 100000", str(archive), image)
        assert (
            node.docker("images", "--quiet", "--no-trunc", "--filter", f"reference={registry}/made") == made
        )
        assert "Pushed" in node.docker("--config", str(log_in(tmp_path)), "push", image)
        node.docker("tag", image, "mine:1")
        node.docker("save", "--output", str(tmp_path / "saved.tar"), "mine:1")
        assert node.docker("rmi", image, "mine:1").splitlines()[-1] == f"Deleted: {made}"
        assert "Downloaded newer image" in node.docker("pull", image)
        assert "up to date" in node.docker("pull", image)
        assert node.docker("load", "--input", str(tmp_path / "saved.tar")) == "Loaded image: mine:1"
        node.docker(
            "service", "create", "--detach", "--name", "made", image
        )  # by its digest, which the registry knows
        (task,) = node.wait_running("made", 1)
    assert task["Spec"]["ContainerSpec"]["Image"] == f"{image}@{made}"
    with pytest.raises(CommandFailed, match="cannot be forced"):
        node.docker("rmi", "--force", made)
    node.docker("import", str(archive), "mine:1")
    assert node.docker("images", "--quiet", "--no-trunc", "mine:1") != made
    assert (
        node.docker("image", "prune", "--force", "--all", "--filter", "label=none")
        == "Total reclaimed space: 0B"
    )


def containers(node: Daemon) -> set[str]:
    """Those that managers hear are running."""
    tasks = node.get('/tasks?filters={"desired-state":["running"]}')
    return {
        task["Status"]["ContainerStatus"]["ContainerID"]
        for task in tasks
        if task["Status"]["State"] == "running"
    }


def test_tasks_go_on_when_shoald_and_when_containerd_is_killed(containerd: tuple[Daemon, Containerd]) -> None:
    node, engine = containerd
    node.docker(
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--name",
        "stays",
        "--replicas",
        "3",
        IMAGE,
        "sleep",
        "100000",
    )
    node.wait_running("stays", 3)
    before, found = containers(node), "connected to the engine; tasks on this node: "
    seen = node.log.read_text().count(found)
    node.kill()
    node.start("--engine", f"containerd://{engine.socket}")
    wait_until(lambda: node.log.read_text().count(found) > seen, what="a new daemon has looked for them")
    wait_until(lambda: containers(node) == before, what="it has found them all")
    engine.kill()
    engine.start()
    node.docker("service", "scale", "--detach", "stays=4")
    node.wait_running("stays", 4)
    assert before < containers(node)


@pytest.fixture(scope="module")
def talks(containerd: tuple[Daemon, Containerd]) -> str:
    """The id of a container that has said something."""
    node, _ = containerd
    flags = (
        "--detach",
        "--no-resolve-image",
        "--stop-grace-period",
        "0s",
        "--limit-memory",
        "64M",
        "--label",
        "its=own",
    )
    says = "echo hello from $HOSTNAME; echo oops >&2; exec sleep 100000"
    node.docker("service", "create", "--name", "talk", *flags, IMAGE, "sh", "-c", says)
    (task,) = node.wait_running("talk", 1)
    container = str(task["Status"]["ContainerStatus"]["ContainerID"])
    logs = ("sh", "-c", f"docker -H {node.url} logs {container} 2>&1")
    wait_until(lambda: len(run(logs).splitlines()) == 2, what="it has said both")
    return container


def test_docker_shows_tasks_as_on_a_node_with_docker(node: Daemon, talks: str) -> None:
    listed = node.docker(
        "ps",
        "--filter",
        "name=talk",
        "--filter",
        "is-task=true",
        "--format",
        "{{.ID}} {{.Image}} {{.State}} {{.Status}}",
    )
    assert listed.startswith(f"{talks[:12]} {IMAGE} running Up ")
    assert node.docker("ps", "--quiet", "--filter", "name=nobody") == ""
    name = node.docker("inspect", talks[:12], "--format", "{{.Name}}").removeprefix("/")
    assert name.startswith("talk.1.")
    assert (
        node.docker(
            "inspect", name, "--format", "{{.State.Running}} {{.Config.Image}} {{.HostConfig.Memory}}"
        )
        == f"true {IMAGE} {64 << 20}"
    )
    assert node.docker("logs", "--tail", "5", name).splitlines()[0] == f"hello from {talks[:12]}"
    assert "sleep 100000" in node.docker("top", name)
    used, limit = node.docker("stats", "--no-stream", "--format", "{{.MemUsage}}", name).split(" / ")
    assert (used != "0B", limit) == (True, "64MiB")


def test_a_program_is_run_in_a_task_by_whom_and_where_it_was_asked(node: Daemon, talks: str) -> None:
    script = "echo out; echo err >&2; cat; id -u; pwd; echo $COLOUR; exit 7"
    command = (
        "docker",
        "-H",
        node.url,
        "exec",
        "-i",
        "-u",
        "3",
        "-w",
        "/tmp",
        "-e",
        "COLOUR=blue",
        talks,
        "sh",
        "-c",
        script,
    )
    done = subprocess.run(command, input=b"in\n", capture_output=True, timeout=300, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (7, b"out\nin\n3\n/tmp\nblue\n", b"err\n")
    with pytest.raises(CommandFailed, match="nosuchprogram") as missing:
        node.docker("exec", talks, "nosuchprogram")
    assert missing.value.status == 127
    assert node.docker("exec", talks, "sh", "-c", "sleep 100000 & echo left one behind") == "left one behind"
    node.docker("exec", "-d", talks, "touch", "/tmp/begun")
    wait_until(lambda: node.docker("exec", talks, "ls", "/tmp/begun"), what="the detached command ran")


def test_a_terminal_in_a_task_has_its_size_and_can_be_left(node: Daemon, talks: str) -> None:
    with Terminal("docker", "-H", node.url, "exec", "-it", talks, "sh") as terminal:
        terminal.resize_and_check(44, 133)
        terminal.types("\x10\x11")
        assert terminal.wait() == 0 or b"read escape sequence" in terminal.said
    with Terminal("docker", "-H", node.url, "exec", "-it", talks, "sh") as terminal:
        terminal.types("exit 5\n")
        assert terminal.wait() == 5


def test_what_is_said_from_now_on_is_heard(node: Daemon, talks: str) -> None:
    with Terminal("docker", "-H", node.url, "attach", "--no-stdin", "--sig-proxy=false", talks) as terminal:
        terminal.until(lambda: node.docker("exec", talks, "sh", "-c", "echo more > /proc/1/fd/1"), b"more")


def test_somebody_types_to_a_task_and_leaves_it_running(node: Daemon) -> None:
    created = (
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--name",
        "shell",
        "--interactive",
        "--tty",
        IMAGE,
        "sh",
    )
    node.shoal(*created)
    (task,) = node.wait_running("shell", 1)
    shell = str(task["Status"]["ContainerStatus"]["ContainerID"])
    for _ in range(2):
        with Terminal("docker", "-H", node.url, "attach", shell) as terminal:
            terminal.resize_and_check(44, 133)
            terminal.types("\x10\x11")
            terminal.wait()
            assert b"read escape sequence" in terminal.said
    assert [one["ID"] for one in node.wait_running("shell", 1)] == [task["ID"]]


def test_what_needs_docker_is_refused_in_a_line(node: Daemon, talks: str) -> None:
    for words in (("run", IMAGE), ("search", "x"), ("commit", "nobody")):
        with fails_with("Docker", "containerd"):
            node.docker(*words)
    with fails_with("docker rename", "talk.1", "containerd"):
        node.docker("rename", talks, "other")
    with pytest.raises(CommandFailed, match="No such container: nobody"):
        node.docker("exec", "nobody", "true")


def test_a_task_stands_still_and_a_restart_brings_another(containerd: tuple[Daemon, Containerd]) -> None:
    node, engine = containerd
    healthy = (
        "--health-cmd",
        "true",
        "--health-interval",
        "200ms",
        "--health-timeout",
        "60s",
        "--health-retries",
        "1",
    )
    node.docker(
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--name",
        "still",
        "--restart-delay=100ms",
        *healthy,
        IMAGE,
        "sleep",
        "100000",
    )
    (task,) = node.wait_running("still", 1)
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    node.docker("pause", container)
    assert node.docker("ps", "--filter", "status=paused", "--format", "{{.ID}} {{.Status}}").endswith(
        "(Paused)"
    )
    assert (
        node.docker("inspect", container, "--format", "{{.State.Paused}} {{.State.Status}}") == "true paused"
    )
    for words in (("pause", container), ("exec", container, "true")):
        with pytest.raises(CommandFailed, match=r"is (already )?paused"):
            node.docker(*words)
    node.docker(
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--name",
        "checked",
        *healthy,
        IMAGE,
        "sleep",
        "100000",
    )
    node.wait_running("checked", 1)
    node.kill()
    node.start("--engine", f"containerd://{engine.socket}")
    checked = ("ps", "--filter", "name=checked", "--format", "{{.Status}}")
    wait_until(lambda: "(healthy)" in node.docker(*checked), what="a new daemon checks those that run")
    node.docker("unpause", container)
    assert node.docker("exec", container, "echo", "on") == "on"
    assert [one["ID"] for one in node.wait_running("still", 1)] == [task["ID"]]
    node.docker("service", "rm", "checked")
    node.shoal("restart", "--time", "0", "still.1")
    wait_until(
        lambda: [one for one in node.tasks("still") if one["ID"] != task["ID"]],
        what="its successor runs",
    )
    node.docker("service", "rm", "still")  # five checks a second slow down all later tests


def test_logs_are_read_through_managers(node: Daemon) -> None:
    says = ("sh", "-c", "echo one; echo two; sleep 100000")
    node.docker("service", "create", "--detach", "--no-resolve-image", "--name", "talks", IMAGE, *says)
    node.wait_running("talks", 1)
    said = wait_until(lambda: node.docker("service", "logs", "talks").splitlines()[1:], what="it said both")
    assert said[0].endswith("| two")


def test_a_port_of_the_host_leads_to_its_task_and_is_free_after_it(node: Daemon) -> None:
    published = ("--publish", "mode=host,target=8000,published=8081")
    ends_at_once = ("--stop-grace-period", "0s")
    node.docker(
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--name",
        "here",
        *ends_at_once,
        *published,
        IMAGE,
        *SERVES,
    )
    said = set[str]()
    for number in (1, 2):
        wait_until(
            lambda: said.add(answer(node, 8081)) or len(said - {""}) == number,  # noqa: B023 - called at once
            what="its task answers",
        )
        assert (
            wait_until(lambda: answer(node, 8081, "127.0.0.1"), what="it answers programs of the host, too")
            in said
        )
        assert wait_until(lambda: answer(node, 8081, "[::1]"), what="and those who speak IPv6") in said
        node.docker("service", "update", "--detach", "--force", "here")


def test_a_port_of_the_host_is_not_taken_from_a_program_that_has_it(node: Daemon) -> None:
    other = node.host.start(
        "busybox", "nc", "-ll", "-p", "8082", "-e", "echo", "mine", log=node.folder / "other"
    )
    try:
        wait_until(lambda: ":8082" in node.host.run("ss", "-ltn"), what="it listens")
        published = ("--publish", "mode=host,target=8000,published=8082", "--restart-condition", "none")
        node.docker(
            "service",
            "create",
            "--detach",
            "--no-resolve-image",
            "--name",
            "late",
            *published,
            IMAGE,
            *SERVES,
        )
        wait_until(
            lambda: (
                "8082 failed: address already in use" in node.docker("service", "ps", "--no-trunc", "late")
            ),
            what="it is refused",
        )
        assert node.host.run("busybox", "nc", "127.0.0.1", "8082").strip() == "mine"
    finally:
        other.kill()
        other.wait()


def answer(node: Daemon, port: int, address: str = "") -> str:
    return node.host.run("sh", "-c", f"curl -s --max-time 5 http://{address or node.address}:{port} || true")


def test_the_log_of_a_removed_service_is_kept(node: Daemon) -> None:
    node.shoal("swarm", "update", "--keep-logs", "1d,10MB")
    quick = ("--detach", "--no-resolve-image", "--stop-grace-period", "0s")
    command = ("sh", "-c", "echo bye; exec sleep 1000")
    node.docker("service", "create", *quick, "--name", "gone", IMAGE, *command)
    node.wait_running("gone", 1)
    wait_until(lambda: "bye" in node.docker("service", "logs", "gone"), what="it has said that")
    node.docker("service", "rm", "gone")

    def is_kept() -> bool:
        try:
            return "bye" in node.shoal("service", "logs", "gone")
        except CommandFailed:  # its container is being removed
            return False

    wait_until(is_kept, what="the log was kept")


@pytest.mark.soak
def test_each_task_can_have_its_own_shim(containerd) -> None:
    node, engine = containerd
    node.remove_services()
    node.stop()
    node.start("--engine", f"containerd://{engine.socket}", "--shims", "task")
    before = {*engine.shims()}
    create = ("service", "create", "-d", "--no-resolve-image", "--stop-grace-period=0s", "--name=apart")
    node.shoal(*create, "--replicas=6", IMAGE, "sleep", "1000")
    node.wait_running("apart", 6)
    assert len(engine.shims().keys() - before) == 6
    node.remove_services()


@pytest.mark.soak
def test_the_doctor_knows_it_and_a_purge_leaves_nothing_but_named_volumes(
    containerd: tuple[Daemon, Containerd],
) -> None:
    """The last one: the node is gone after it."""
    node, engine = containerd
    keeps = (
        "--mount",
        "type=volume,source=data,target=/data",
        IMAGE,
        "sh",
        "-c",
        "touch /data/mine; sleep 100000",
    )
    node.docker(
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--stop-grace-period",
        "0s",
        "--name",
        "keeps",
        *keeps,
    )
    node.wait_running("keeps", 1)
    flags = ("--engine", f"containerd://{engine.socket}")
    assert f"containerd://{engine.socket}: version" in shoald(node, *flags, "doctor").stdout
    done = shoald(node, *flags, "purge", "--yes")
    said = done.stdout
    assert done.returncode == 0, done.stderr
    volumes = node.folder / "data" / "containerd" / "volumes"
    assert mentions(said, "(data)", volumes, "--engine-data")
    assert (volumes / "data" / "_data" / "mine").exists()
    assert not engine.shims()
    assert not (node.folder / "run").exists()
    assert "shoal" not in node.host.run("nft", "list", "tables")
    assert "shoal" not in run(("ctr", "--address", str(engine.socket), "namespaces", "ls", "--quiet")).split()
