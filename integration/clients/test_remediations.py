"""The commands that Shoal recommends work on real daemons, and following them loses no data.

Where data is involved, a test creates the problem, takes the command from Shoal's output, and pastes it into
a shell. tests/remedies/ checks that every recommended command appears here or in the test of its feature.
"""

import json
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from testkit import forked_cli, node_disk
from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import CommandFailed, output, run
from testkit.waits import wait_until
from tests.remedies.commands import commands_in

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
IMAGE = "shoal-lab"
CLI = (sys.executable, "-m", "shoal.cli.main")


@pytest.fixture(scope="module")
def cluster(archive):
    """A manager and two workers with a backup repository. Each node has its own `srv` directory."""
    directory = Path(tempfile.mkdtemp(prefix="shoal-remedies-"))
    program = node_disk.program(directory / "srv", directory / "disks")
    with Cluster("remedies", directory, network="10.187.0", program=program) as cluster:
        manager = cluster.bring_up(managers=1, workers=2, archive=archive, image=IMAGE)
        manager.shoal("secret", "create", "keys", "-", stdin=b"RESTIC_PASSWORD=night\n")
        repository = str(directory / "repository")
        manager.shoal("swarm", "update", "--backup-repository", repository, "--backup-keys", "keys")
        yield cluster
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(autouse=True)
def _remove_services(request):
    if "manager" in request.fixturenames:
        request.getfixturevalue("tidy")


def everything_printed(manager, *arguments):
    done = forked_cli.shoal("-H", manager.url, *arguments)
    return (done.stdout + done.stderr).decode()


def error_of(manager, *arguments):
    with pytest.raises(CommandFailed) as failure:
        manager.shoal(*arguments)
    return failure.value.output


def recommended(text, start):
    """Return the command in a text that starts with these words."""
    found = [command for command in commands_in(text) if command.startswith(f"shoal {start}")]
    assert found, f"`shoal {start}` is not recommended in: {text}"
    return found[0]


def wait_recommended(manager, start, *diagnostic):
    def printed():
        text = everything_printed(manager, *diagnostic)
        return text if f"shoal {start}" in text else None

    return recommended(wait_until(printed, what=f"`shoal {start}` is recommended"), start)


def paste(manager, command):
    """Run a command in a real shell, and confirm if it asks."""
    function = f'shoal() {{ {shlex.join((*CLI, "-H", manager.url))} "$@"; }}'
    return run(("sh", "-c", f"cd {shlex.quote(str(REPOSITORY))}; {function}; {command}"), stdin=b"y\n")


def interrupt(manager, *arguments, once):
    """Press Ctrl-C when a command has printed `once`, and return the rest of its output."""
    command = (*CLI, "-H", manager.url, *arguments)
    with subprocess.Popen(
        command, cwd=REPOSITORY, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        assert any(once in line for line in process.stdout)
        process.send_signal(signal.SIGINT)
        return process.stdout.read()


def create(manager, name, *flags):
    manager.shoal(
        *("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period=0s", "--name", name),
        *("--constraint", "node.role==worker", *flags, IMAGE, "sleep", "inf"),
    )


def create_with_data(manager, name, *flags):
    """Start a service with a sticky volume of the same name. Return its node and the other worker."""
    create(manager, name, "--mount", f"source={name},target=/data,volume-label=io.shoal.sticky=true", *flags)
    execute(manager, name, "echo monday > /data/book")
    node = node_of(manager, name)
    return node, "w2" if node == "w1" else "w1"


def node_of(manager, service):
    (task,) = manager.wait_running(service, 1)
    return manager.get(f"/nodes/{task['NodeID']}")["Description"]["Hostname"]


def execute(manager, service, script):
    (task,) = manager.wait_running(service, 1)
    return manager.shoal("exec", task["Status"]["ContainerStatus"]["ContainerID"], "sh", "-c", script)


def read_volume(node, volume):
    return node.engine("run", "--rm", "--network=none", "-v", f"{volume}:/data", IMAGE, "cat", "/data/book")


def volumes_on(node):
    return node.engine("volume", "ls", "-q").split()


# -- backups -------------------------------------------------------------------------------------------------
def test_stopping_a_hung_backup_keeps_the_data_and_allows_the_next_backup(manager):
    script = "test -e /data/hang && sleep 1000; cat /data/book"
    create_with_data(manager, "hung", "--backup-cmd", script, "--restore-cmd", "cat > /data/book")
    execute(manager, "hung", "touch /data/hang")
    printed = interrupt(manager, "volume", "backup", "hung", once="backing up")
    paste(manager, recommended(printed, "volume backup --stop"))
    assert execute(manager, "hung", "rm /data/hang; cat /data/book") == "monday"
    assert mentions(manager.shoal("volume", "backup", "hung"), "7B", "output")
    assert len(manager.shoal("volume", "backups", "--all", "--quiet", "hung").split()) == 1


def test_stopping_a_hung_restore_brings_back_the_newer_data(manager):
    script = "head -c 3 > /data/book; sleep 1000"
    create_with_data(manager, "undone", "--backup-cmd", "cat /data/book", "--restore-cmd", script)
    manager.shoal("volume", "backup", "undone")
    execute(manager, "undone", "echo tuesday > /data/book")
    printed = interrupt(
        manager, "volume", "restore", "--force", "undone", once="loading data into a new task"
    )
    wait_until(
        lambda: execute(manager, "undone", "cat /data/book || true") == "mon", what="it is half restored"
    )
    paste(manager, recommended(printed, "volume restore --stop"))
    wait_until(lambda: manager.get("/shoal/volumes/undone/restore")["Ended"], what="the restore is undone")
    assert execute(manager, "undone", "cat /data/book") == "tuesday"
    assert "undone" not in everything_printed(manager, "status"), "another restore would replace that data"


def test_dump_is_restored_once_its_paused_node_is_active_again(manager):
    create_with_data(manager, "held", "--backup-cmd", "cat /data/book", "--restore-cmd", "cat > /data/book")
    manager.shoal("volume", "backup", "held")
    execute(manager, "held", "echo tuesday > /data/book")
    manager.shoal("node", "update", "--availability", "pause", node_of(manager, "held"))
    error = error_of(manager, "volume", "restore", "--force", "held")
    assert execute(manager, "held", "cat /data/book") == "tuesday"
    paste(manager, recommended(error, "node update --availability active"))
    manager.shoal("volume", "restore", "--force", "held")
    assert execute(manager, "held", "cat /data/book") == "monday"


@pytest.mark.soak
def test_skipped_backup_is_restored_and_a_restore_is_undone_after_a_move(manager):
    node, other = create_with_data(manager, "moved", "--update-monitor", "1s")
    execute(manager, "moved", "head -c 1000000 /dev/urandom > /data/large")
    manager.shoal("volume", "backup", "moved")
    execute(manager, "moved", "rm /data/large; echo tuesday > /data/book")
    error_of(manager, "volume", "backup", "moved")
    warning = everything_printed(manager, "volume", "restore", "--force", "moved")
    assert execute(manager, "moved", "cat /data/book") == "monday"
    paste(manager, f"{recommended(warning, 'volume restore --backup')} --force")
    assert execute(manager, "moved", "cat /data/book") == "tuesday"
    execute(manager, "moved", "echo wednesday > /data/book")
    manager.shoal("service", "restore", "--latest", "--yes", "moved")
    assert execute(manager, "moved", "cat /data/book") == "tuesday"

    manager.shoal("volume", "move", "moved", other)
    undo = ("service", "restore", "--undo", "--yes", "moved")
    command = recommended(error_of(manager, *undo), "volume move")
    assert command in error_of(manager, "volume", "restore", "--force", "--backup", "former", "moved")
    paste(manager, command)
    manager.shoal(*undo)
    assert (node_of(manager, "moved"), execute(manager, "moved", "cat /data/book")) == (node, "wednesday")
    manager.shoal("volume", "backup", "--trust", "moved")


@pytest.mark.soak
def test_one_command_repeats_all_backups_that_failed_for_one_cause(manager, cluster):
    for name in ("twin-a", "twin-b"):
        create_with_data(manager, name)
    manager.shoal("volume", "backup", "twin-a")
    repository = cluster.folder / "repository"
    repository.rename(cluster.folder / "unmounted")
    try:
        error_of(manager, "volume", "backup", "twin-a", "twin-b")
    finally:
        (cluster.folder / "unmounted").rename(repository)
    (problem,) = manager.problems("backup_failed")
    assert problem["Cure"]["Command"] == "shoal volume backup twin-a twin-b"
    paste(manager, problem["Cure"]["Command"])
    assert manager.problems("backup_failed") == []


def test_trusting_a_suspect_backup_clears_the_problem(manager):
    create_with_data(manager, "shrunk")
    execute(manager, "shrunk", "head -c 1000000 /dev/urandom > /data/large")
    manager.shoal("volume", "backup", "shrunk")
    execute(manager, "shrunk", "rm /data/large")
    command = recommended(error_of(manager, "volume", "backup", "shrunk"), "volume backup --trust")
    assert wait_recommended(manager, "volume backup --trust", "status") == command
    paste(manager, command)
    assert "volume backup --trust" not in everything_printed(manager, "status")
    assert len(manager.shoal("volume", "backups", "--quiet", "shrunk").split()) == 2
    assert execute(manager, "shrunk", "cat /data/book") == "monday"


@pytest.mark.parametrize(
    ("name", "remedy", "files"),
    [("saved", "volume restore", "book"), ("unsaved", "volume rm --force --node", "")],
)
def test_a_task_starts_again_after_its_volume_was_deleted(cluster, manager, name, remedy, files):
    home, _ = create_with_data(manager, name)
    if files:
        manager.shoal("volume", "backup", name)
    manager.shoal("service", "scale", "--detach", f"{name}=0")
    node = cluster.daemons[home]
    wait_until(lambda: not node.engine("ps", "-aq", "-f", f"volume={name}"), what="the container is removed")
    node.engine("volume", "rm", name)
    manager.shoal("service", "scale", "--detach", f"{name}=1")
    paste(manager, wait_recommended(manager, remedy, "status"))
    assert execute(manager, name, "ls /data") == files
    wait_until(lambda: f"shoal {remedy}" not in everything_printed(manager, "status"), what="it is fixed")


# -- moves and replicas --------------------------------------------------------------------------------------
def test_removing_a_volume_replica_keeps_the_primary(cluster, manager):
    _, other = create_with_data(manager, "copied")
    command = recommended(error_of(manager, "volume", "replicate", "copied"), "volume replicate --every")
    paste(manager, f"{command} --node {other}")
    assert read_volume(cluster.daemons[other], "copied") == "monday"
    paste(
        manager,
        recommended(error_of(manager, "volume", "rm", "--node", other, "copied"), "volume replicate --rm"),
    )
    wait_until(lambda: "copied" not in volumes_on(cluster.daemons[other]), what="the replica is removed")
    assert execute(manager, "copied", "cat /data/book") == "monday"


def test_failover_is_accepted_after_the_recommended_update(manager):
    create_with_data(manager, "fenced", "--on-disconnect", "keep")
    enable = ("volume", "replicate", "--every", "1h", "--failover-after", "5m", "fenced")
    paste(manager, recommended(error_of(manager, *enable), "service update --on-disconnect"))
    manager.shoal(*enable)
    assert manager.get("/shoal/volumes/fenced/copy")["TakeOver"] == 5 * 60 * 10**9
    assert execute(manager, "fenced", "cat /data/book") == "monday"
    manager.shoal("volume", "replicate", "--rm", "fenced")


def test_commands_for_a_path_with_shell_characters_work_when_pasted(cluster, manager):
    name = "ann's $HOME data"
    path, disks = str(cluster.folder / "srv" / name), cluster.folder / "disks"
    (disks / "w1" / name).mkdir()
    (disks / "w1" / name / "book").write_text("monday")
    paste(
        manager,
        recommended(error_of(manager, "volume", "move", path, "w2"), "volume set-primary").replace(
            "NODE", "w1"
        ),
    )
    create(manager, "odd", "--mount", f"type=bind,source={path},target=/data", "--sticky-path", path)
    assert node_of(manager, "odd") == "w1"

    cluster.daemons["w2"].pause()
    try:
        manager.shoal("volume", "move", "--detach", path, "w2")
        paste(manager, recommended(error_of(manager, "volume", "move", path, "w2"), "volume move --stop"))
    finally:
        cluster.daemons["w2"].resume()
    assert (node_of(manager, "odd"), execute(manager, "odd", "cat /data/book")) == ("w1", "monday")

    paste(
        manager, recommended(error_of(manager, "volume", "move", path), "volume move").replace("NODE", "w2")
    )
    assert (node_of(manager, "odd"), execute(manager, "odd", "cat /data/book")) == ("w2", "monday")


def test_forgetting_the_volume_of_a_lost_node_keeps_its_data_there(cluster, manager):
    home, other = create_with_data(manager, "lost")
    node = cluster.daemons[home]
    manager.set_down_after("3s")
    node.kill()
    try:
        paste(manager, wait_recommended(manager, "volume forget", "service", "why", "lost"))
        wait_until(lambda: node_of(manager, "lost") == other, what="the task starts on the other node")
        assert execute(manager, "lost", "ls /data; echo tuesday > /data/book") == ""
    finally:
        manager.set_down_after()
        node.start()
    command = wait_recommended(manager, f"volume rm --node {home} lost", "status")
    assert read_volume(node, "lost") == "monday"
    wait_until(lambda: not node.engine("ps", "-q", "-f", "volume=lost"), what="the old task has stopped")
    paste(manager, command)
    assert "lost" not in volumes_on(node)
    assert execute(manager, "lost", "cat /data/book") == "tuesday"


# -- projects ------------------------------------------------------------------------------------------------
def test_removing_orphans_keeps_their_volumes(cluster, manager, tmp_path):
    def project(*arguments, stdin=b""):
        return output(forked_cli.shoal("-H", manager.url, *arguments, cwd=tmp_path, stdin=stdin))

    def write(*names):
        service = {"image": IMAGE, "command": "sleep inf", "stop_grace_period": "0s"}
        services = {name: {**service, "volumes": [f"{name}:/data"]} for name in names}
        file = {"name": "shop", "services": services, "volumes": dict.fromkeys(names)}
        (tmp_path / "compose.yaml").write_text(json.dumps(file))

    write("web", "db")
    project("up", "-d")
    (tmp_path / "book").write_text("monday")
    project("project", "cp", "book", "db:/data/")
    write("web")
    project("up", "-d", "--remove-orphans")
    assert manager.shoal("service", "ls", "--format", "{{.Name}}") == "shop_web"
    write("web", "db")
    project("up", "-d")
    assert project("project", "exec", "-T", "db", "cat", "/data/book", "-", stdin=b"!") == "monday!"


# -- networks and settings -----------------------------------------------------------------------------------
def test_a_network_without_a_subnet_can_be_replaced(manager):
    # The subnet of the nodes themselves.
    manager.shoal("network", "create", "-d", "overlay", "--subnet", "10.187.0.0/24", "front")
    create(manager, "stuck", "--network", "front")
    paste(manager, wait_recommended(manager, "service update --detach --network-rm", "status"))
    paste(manager, wait_recommended(manager, "network rm", "status"))
    wait_until(lambda: "front" not in manager.shoal("network", "ls"), what="the network is removed")
    manager.shoal("network", "create", "-d", "overlay", "--subnet", "10.186.0.0/24", "front")
    manager.shoal("service", "update", "--network-add", "front", "stuck")
    assert "10.186.0." in execute(manager, "stuck", "ip address")
    assert "shoal network rm" not in everything_printed(manager, "status")


def test_recommended_service_options_are_applied(manager):
    create(manager, "site", "--publish", "8080:80")
    manager.shoal("secret", "create", "users", "-", stdin=b"ann:correct-horse\n")
    manager.shoal("service", "update", "--detach", "--publish-rm", "80", "site")
    manager.shoal("service", "update", "--detach", "--drain-timeout", "0s", "site")
    manager.shoal("service", "update", "--detach", "--web", "site.test=80", "--web-auth", "users", "site")
    service = manager.get("/services/site")
    assert not service["Spec"]["EndpointSpec"].get("Ports")
    assert service["Shoal"]["DrainTimeout"] == 0
    assert re.search("site.test.*users", json.dumps(service["Shoal"]["Web"]))


@pytest.mark.parametrize(
    ("command", "secret"),
    [
        ("swarm update --acme-dns rfc2136=dns", ("dns", b"server=127.0.0.1\nkey=acme\nsecret=c2VjcmV0\n")),
        ("swarm update --acme-eab eab", ("eab", b"kid=1\nhmac=" + b"c2VjcmV0" * 6)),
        ("swarm update --oidc-provider issuer=https://localhost,client=shoal", None),
        ("swarm update --web-address 10.187.0.1", None),
        ("swarm update --web-nodes node.role==manager", None),
        ("swarm update --wireguard-mtu 1280", None),
    ],
)
def test_a_recommended_setting_is_stored(manager, command, secret):
    *words, flag, value = command.split()
    if secret:  # these are only recommended while ACME is enabled
        manager.shoal("secret", "create", secret[0], "-", stdin=secret[1])
        manager.shoal(
            *words, "--acme-email", "ann@example.org", "--acme-server", "https://localhost/directory"
        )
    manager.shoal(*words, flag, value)
    assert value in manager.get("/swarm")["Spec"]["Labels"].values()
    manager.shoal(*words, flag, "")


def test_a_certificate_retry_is_stored(manager):
    manager.shoal("swarm", "update", "--acme-retry")
    assert "io.shoal.acme-retry" in manager.get("/swarm")["Spec"]["Labels"]


def test_recommended_team_and_user_commands_work(manager, tmp_path):
    user = "o'hara@example.org"
    manager.shoal("team", "create", "shop", "--stack", "old")
    manager.shoal("team", "update", "--stack-add", "new", "shop")
    assert manager.get("/shoal/teams/shop")["Stacks"] == ["old", "new"]
    with manager.host.inside():
        receiver = socket.create_server((manager.address, 0))
    with receiver, ThreadPoolExecutor() as pool:
        receiver.settimeout(120)
        address = f"http://{manager.address}:{receiver.getsockname()[1]}/hook"
        manager.shoal("team", "update", "--notify", address, "shop")
        notified = pool.submit(everything_printed, manager, "team", "update", "--notify-test", "shop")
        with receiver.accept()[0] as connection:
            assert connection.recv(65536).startswith(b"POST /hook")
            connection.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
            assert manager.address in notified.result()

    manager.shoal("team", "add", "shop", user)
    assert user in manager.shoal("user", "ls")
    manager.shoal("user", "cert", user, "--output", str(tmp_path / "first"))
    warning = everything_printed(manager, "user", "cert", user, "--output", str(tmp_path / "second"))
    revoked = re.findall(r"(\w+) \(expires", warning)
    assert revoked[0] in manager.shoal("user", "credentials", user)
    paste(manager, f"{recommended(warning, 'user cert --replace')} --output {tmp_path / 'third'}")
    assert revoked[0] not in manager.shoal("user", "credentials", user)


def test_a_context_can_be_removed_after_switching_to_another(manager, tmp_path):
    def shoal(*arguments):
        return output(forked_cli.shoal("--config", str(tmp_path), *arguments))

    shoal("context", "create", "lab", "--docker", f"host={manager.url}")
    shoal("context", "use", "lab")
    with pytest.raises(CommandFailed, match="context use"):
        shoal("context", "rm", "lab")
    shoal("context", "use", "default")
    shoal("context", "rm", "lab")
    assert shoal("context", "ls", "-q") == "default"


def test_a_worker_can_be_made_a_relay_after_wireguard_is_enabled(manager):
    relay = ("node", "update", "--relay", "w1")
    paste(manager, recommended(error_of(manager, *relay), "swarm update --wireguard"))
    wait_until(lambda: manager.get("/nodes/w1")["Shoal"].get("WireGuard"), what="the worker is in the mesh")
    manager.shoal(*relay)
    assert manager.get("/nodes/w1")["Spec"]["Labels"]["io.shoal.relay"] == "true"


# -- recovery ------------------------------------------------------------------------------------------------
@pytest.fixture
def pair():
    """Two managers with a config that must survive."""
    directory = Path(tempfile.mkdtemp(prefix="shoal-pair-"))
    with Cluster("recovered", directory, network="10.185.0") as cluster:
        first = cluster.bring_up(managers=2, workers=0)
        first.shoal("config", "create", "precious", "-", stdin=b"x")
        wait_until(lambda: cluster.daemons["m2"].get("/configs"), what="both managers have the config")
        yield cluster
    shutil.rmtree(directory, ignore_errors=True)


def restart_and_check(manager):
    """Start a recovered manager, check its data, and return its CA certificate."""
    manager.start()
    configs = wait_until(lambda: manager.shoal("config", "ls", "--format", "{{.Name}}"), what="it leads")
    assert configs == "precious"
    return manager.shoal("swarm", "ca")


def test_overruling_a_healthy_manager_keeps_the_state_of_the_cluster(pair):
    first = pair.daemons["m1"]
    error = error_of(first, "swarm", "init", "--force-new-cluster")
    paste(first, recommended(error, "swarm init --force-new-cluster --overrule"))
    assert first.get("/info")["Swarm"]["Managers"] == 1
    assert first.shoal("config", "ls", "--format", "{{.Name}}") == "precious"


def test_a_new_ca_keeps_the_state_of_the_cluster(pair):
    first, second = pair.daemons.values()
    original = first.shoal("swarm", "ca")
    second.stop()
    first.shoal("swarm", "init", "--force-new-cluster")
    first.shoal("node", "rm", "--force", "m2")
    second.start()
    wait_until(lambda: list((second.folder / "data").glob("aside/*")), what="its log is quarantined")
    for manager in (first, second):
        manager.stop()
    first.offline("force-new-cluster", "--new-ca")
    second.offline("quarantine", "restore", "--new-ca")
    assert len({original, restart_and_check(first), restart_and_check(second)}) == 3


def test_a_snapshot_is_restored_with_the_certificate_of_a_manager(pair, tmp_path):
    first, second = pair.daemons.values()
    original, node = first.shoal("swarm", "ca"), first.get("/info")["Swarm"]["NodeID"]
    first.shoal("cluster", "snapshot", "save", str(tmp_path / "snapshot"))
    for manager in (first, second):
        manager.kill()
    saved = (first.folder / "data" / "swarm").rename(tmp_path / "saved")
    first.offline("restore", str(tmp_path / "snapshot"), "--certificate", str(saved))
    assert restart_and_check(first) == original
    assert first.get("/info")["Swarm"]["NodeID"] == node


# -- memory and debugging ------------------------------------------------------------------------------------
_CREATE = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period=0s")
_ALLOCATE = "dd if=/dev/zero of=/dev/null bs=40M count=1"


def test_raising_the_memory_limit_ends_the_crashes(manager):
    limit = ("--limit-memory=32M", "--memory-swap=0", "--restart-delay=1s")
    manager.shoal(*_CREATE, "--name=parent", *limit, IMAGE, "sh", "-c", f"{_ALLOCATE}; sleep 999")
    script = f"sleep 1; {_ALLOCATE} && touch /tmp/done && sleep 999"
    manager.shoal(*_CREATE, "--name=hungry", *limit, IMAGE, "sh", "-c", script)
    command = wait_recommended(manager, "service update --limit-memory", "status")
    manager.shoal(*shlex.split(command)[1:])
    assert "done" in manager.shoal("exec", "hungry.1", "ls", "/tmp")
    wait_until(
        lambda: "--limit-memory" in everything_printed(manager, "service", "why", "parent"),
        what="the killed child is reported",
        every=2,
    )
    assert "32MiB" in manager.shoal("service", "stats", "parent")


def test_another_image_debugs_an_image_without_a_shell(manager):
    manager.shoal(*_CREATE, "--name=bare", IMAGE, "sleep", "999")
    manager.wait_running("bare", 1)
    assert "--image" not in error_of(manager, "exec", "bare.1", "sh", "-c", "mv /bin/sh /tmp/moved; exit 127")
    command = recommended(error_of(manager, "exec", "bare.1", "sh"), "exec --image")
    command = command.replace("TASK", "bare.1").replace("busybox", IMAGE)
    assert "moved" in manager.shoal(*shlex.split(command)[1:], "ls", "/proc/1/root/tmp")
