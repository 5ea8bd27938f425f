"""What Shoal adds to Swarm's orchestration, typed on a real cluster of a manager and two workers."""

import json
import re
import shutil
import socket
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from testkit import api_client
from testkit.assertions import mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed, run
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

IMAGE = "shoal-lab"
SLEEP = ("sleep", "100000")
OWN = ("--node-generic-resource", "card=c1")
"""What the daemons are started with."""


@pytest.fixture(scope="module")
def cluster(archive: Path) -> Iterator[Cluster]:
    folder = Path(tempfile.mkdtemp(prefix="shoal-orchestration-"))
    with Cluster("orchestration", folder, network="10.94.0") as running:
        first = running.bring_up(*OWN, managers=1, workers=2, archive=archive, image=IMAGE)
        wait_until(
            lambda: len([one for one in first.get("/nodes") if one["Status"]["State"] == "ready"]) == 3,
            what="three nodes are ready",
        )
        yield running
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="module")
def manager(cluster: Cluster) -> Daemon:
    return cluster.daemons["m1"]


def create(manager: Daemon, name: str, *flags: str, command: tuple[str, ...] = SLEEP) -> None:
    manager.shoal(
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--stop-grace-period",
        "0s",
        "--name",
        name,
        *flags,
        IMAGE,
        *command,
    )


def refused(manager: Daemon, *words: str) -> CommandFailed:
    with pytest.raises(CommandFailed) as failed:
        manager.shoal(*words)
    return failed.value


def failed(manager: Daemon, *words: str) -> str:
    """What it says if it fails."""
    try:
        manager.shoal(*words)
    except CommandFailed as failure:
        return failure.output
    return ""


def saying(manager: Daemon, terms: Sequence[object], *command: str) -> Callable[[], str]:
    """Return a function that returns the command's output if it mentions the terms."""

    def said() -> str:
        shown = manager.shoal(*command)
        return shown if mentions(shown, *terms) else ""

    return said


def test_a_port_is_published_on_one_address_whatever_other_clients_do_to_the_service(manager: Daemon) -> None:
    create(manager, "near", "--publish", "127.0.0.1:8480:80")
    manager.wait_running("near", 1)
    assert (
        manager.shoal("service", "ls", "--filter", "name=near", "--format", "{{.Ports}}")
        == "127.0.0.1:8480->80/tcp"
    )

    def bound() -> set[str]:
        lines = manager.host.run("ss", "-ltnH").splitlines()
        return {line.split()[3] for line in lines if line.split()[3].endswith(":8480")}

    wait_until(lambda: bound() == {"127.0.0.1:8480"}, what="it is held on that address")
    manager.docker("service", "update", "--detach", "--label-add", "a=b", "near")
    assert manager.get("/services/near")["Endpoint"]["Ports"][0]["HostIP"] == "127.0.0.1"
    manager.shoal("service", "update", "--detach", "--publish-add", "8480:80", "near")
    wait_until(lambda: "0.0.0.0:8480" in bound(), what="it is open")
    manager.shoal("service", "rm", "near")


def test_ports_that_a_running_task_gains_answer_on_other_nodes_and_are_removed_singly(
    cluster: Cluster, manager: Daemon
) -> None:
    server = ("sh", "-c", "echo hello > /tmp/index.html; exec httpd -f -p 80 -h /tmp")
    create(manager, "late", "--constraint", "node.hostname==w1", command=server)
    (task,) = manager.wait_running("late", 1)
    client = cluster.client()  # a node masquerades its own connections, which hides a wrong return path

    def answers(port: int) -> bool:
        with client.inside(), socket.socket() as connection:
            connection.settimeout(5)
            if connection.connect_ex((manager.address, port)):
                return False
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return b" 200 " in connection.recv(100)

    manager.shoal("service", "update", "-d", "--publish-add", "8481:80", "--publish-add", "8482:80", "late")
    wait_until(lambda: answers(8481) and answers(8482), what="both ports answer")
    manager.shoal("service", "update", "-d", "--publish-rm", "8482:80", "late")
    wait_until(lambda: not answers(8482) and answers(8481), what="only the other port answers")
    assert [running["ID"] for running in manager.tasks("late")] == [task["ID"]]
    manager.shoal("service", "rm", "late")


def places(manager: Daemon, service: str) -> Counter[str]:
    return Counter(task["NodeID"] for task in manager.tasks(service))


def node_id(manager: Daemon, name: str) -> str:
    return manager.docker("node", "inspect", "-f", "{{.ID}}", name)


def test_why_tells_for_each_node_what_is_missing(manager: Daemon) -> None:
    begun = manager.docker("info", "--format", "{{.SystemTime}}")
    create(manager, "big", "--reserve-memory", "1000G", "--constraint", "node.role==worker")
    told = wait_until(saying(manager, ("memory", "1000 GiB"), "service", "why", "big"), what="an explanation")
    assert re.match(r"big\D+0\D+1\b", told)
    assert mentions(told, "memory", "m1", "w2"), "the machine has as much for each, and says so once"
    assert mentions(told, "node.role==worker", "m1", "manager")
    (task,) = manager.tasks("big", "pending")
    assert mentions(manager.shoal("task", "why", task["ID"]), "memory", "1000 GiB")
    manager.docker("service", "rm", "big")
    now, wanted = (
        manager.docker("info", "--format", "{{.SystemTime}}"),
        "label=com.docker.swarm.service.name=big",
    )
    events = manager.docker(
        *("events", "--since", begun, "--until", now, "--filter", "type=task", "--filter", wanted),
        *("--format", '{{.Action}} {{index .Actor.Attributes "state.new"}} {{.Actor.Attributes.reason}}'),
    ).splitlines()
    assert events[0].startswith("create new")
    assert any(line.startswith("update") and "no suitable node (" in line for line in events)


def test_a_list_and_the_events_behind_it_are_the_next_list(manager: Daemon) -> None:
    client = api_client.Connection(manager.socket)
    listed = client.begin("GET", "/tasks")
    index = listed.headers["Shoal-Index"]
    states = {task["ID"]: task["Status"]["State"] for task in json.loads(listed.read())}
    create(manager, "seen", "--replicas", "3")
    now = {task["ID"]: "running" for task in manager.wait_running("seen", 3)}
    told = (json.loads(line) for line in client.begin("GET", f"/events?scope=swarm&alive=1&after={index}"))
    leader = ""
    while not (leader and now.items() <= states.items()):
        event = next(told)
        attributes = event["Actor"]["Attributes"]
        if event["Type"] == "task" and "state.new" in attributes:
            states[event["Actor"]["ID"]] = attributes["state.new"]
        leader = attributes.get("leader", leader)
    assert leader == node_id(manager, "m1")
    client.close()
    refused = api_client.send_request(manager, "GET", "/events?scope=swarm&after=1000000000")
    assert (refused.status, refused.code) == (410, "unknown_event_index")
    manager.shoal("service", "rm", "seen")


def test_status_names_what_needs_somebody_and_its_cure_works(manager: Daemon) -> None:
    assert mentions(manager.shoal("status"), "3 nodes")
    create(manager, "picky", "--constraint", "node.labels.disk==ssd")
    told = wait_until(lambda: failed(manager, "status"), what="it needs somebody")
    summary, _, title, reason, *_ = told.splitlines()
    assert mentions(summary, "1 problem")
    assert mentions(title, "picky.1")
    assert reason.startswith("  no suitable node (")
    assert "shoal service update --constraint-rm node.labels.disk==ssd picky" in told
    (trouble,) = manager.get("/shoal/status")["Troubles"]
    cure = trouble["Cure"]["Request"]
    assert api_client.send_request(manager, cure["Method"], cure["Path"], cure["Body"]).status == 200
    manager.wait_running("picky", 1)
    assert mentions(manager.shoal("status"), "3 nodes")
    manager.shoal("service", "rm", "picky")


def test_a_task_that_is_not_ready_runs_on_out_of_traffic(manager: Daemon) -> None:
    manager.docker("network", "create", "-d", "overlay", "--attachable", "orc")
    ready = ("--readiness-cmd", "test -f /tmp/ok", "--readiness-interval", "1s", "--readiness-retries", "1")
    here = ("--constraint", "node.role==manager")  # the test enters both containers through this node
    create(manager, "gate", "--network", "orc", *here, *ready)
    create(manager, "ask", "--network", "orc", *here)
    (asker,) = manager.wait_running("ask", 1)
    (task,) = manager.wait_running("gate", 1)
    address = task["NetworksAttachments"][0]["Addresses"][0].partition("/")[0]

    def named() -> bool:
        with suppress(CommandFailed):
            return address in manager.docker(
                "exec", asker["Status"]["ContainerStatus"]["ContainerID"], "nslookup", "tasks.gate"
            )
        return False

    wait_until(  # On a loaded machine, the first probe can time out.
        lambda: "readiness: exit code 1" in manager.get(f"/tasks/{task['ID']}")["Status"].get("Err", ""),
        what="the reason",
    )
    assert mentions(manager.shoal("service", "why", "gate"), "running", "not ready", "readiness: exit code 1")
    assert not named()
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    manager.docker("exec", container, "touch", "/tmp/ok")
    wait_until(
        lambda: manager.get("/shoal/services/gate/why")["RunningTasks"] == 1, what="the task to be ready"
    )
    wait_until(named, what="the task to have its name")
    manager.docker("exec", container, "rm", "/tmp/ok")
    wait_until(
        lambda: manager.get("/shoal/services/gate/why")["RunningTasks"] == 0,
        what="the task to lose traffic",
    )
    wait_until(lambda: not named(), what="the task to lose its name")
    assert [one["ID"] for one in manager.tasks("gate")] == [task["ID"]]
    manager.docker("service", "rm", "gate", "ask")


WEB = ("sh", "-c", "mkdir -p /tmp/www && hostname > /tmp/www/who && httpd -f -p 8080 -h /tmp/www")


def test_a_node_takes_a_task_out_of_traffic_without_a_manager(manager: Daemon) -> None:
    workers = [f"unix://{manager.folder.parent / name / 'run' / 'shoal.sock'}" for name in ("w1", "w2")]
    ids = [node_id(manager, name) for name in ("w1", "w2")]
    manager.docker("network", "create", "-d", "overlay", "--attachable", "front")
    there = ("--constraint", "node.role==worker", "--network", "front", "--mode", "global")
    ready = ("--readiness-http", "8080/ok", "--readiness-interval", "1s", "--readiness-retries", "1")
    create(manager, "web", *there, *ready, command=WEB)
    create(manager, "client", *there)
    create(
        manager,
        "guarded",
        "--constraint",
        "node.hostname==w2",
        "--on-disconnect",
        "stop",
        "--restart-delay",
        "0s",
    )
    manager.wait_running("guarded", 1)
    container = {
        (name, task["NodeID"]): task["Status"]["ContainerStatus"]["ContainerID"]
        for name in ("web", "client")
        for task in manager.wait_running(name, 2)
    }
    wait_until(
        saying(manager, ("GET /ok", 8080, "404 Not Found"), "service", "why", "web"), what="the reason"
    )

    def on(worker: int, service: str, *command: str) -> str:
        return run(("docker", "-H", workers[worker], "exec", container[service, ids[worker]], *command))

    (vip,) = manager.get("/services/web")["Endpoint"]["VirtualIPs"]

    def answering() -> int:
        ask = (
            f"printf 'GET /who HTTP/1.0\\r\\n\\r\\n' | nc -w 1 {vip['Addr'].partition('/')[0]} 8080 | "
            "tail -n 1"
        )
        return len(set(on(0, "client", "sh", "-c", f"for _ in $(seq 12); do {ask}; done").split()))

    for worker in (0, 1):
        on(worker, "web", "touch", "/tmp/www/ok")
    wait_until(lambda: answering() == 2, what="both tasks to answer")
    manager.kill()
    try:
        on(0, "web", "rm", "/tmp/www/ok")
        wait_until(
            lambda: answering() == 1, what="the task that is not ready to be out of traffic on its own node"
        )
        on(0, "web", "touch", "/tmp/www/ok")
        wait_until(lambda: answering() == 2, what="the task to be in traffic again")
        names = ("docker", "-H", workers[1], "ps", "--format", "{{.Names}}")
        wait_until(
            lambda: "guarded" not in run(names),
            what="the task to stop that shall not run where no manager is in reach",
        )
        assert "web" in run(names)
    finally:
        manager.start(*OWN)
    manager.wait_running("web", 2)
    manager.wait_running("guarded", 1)
    manager.docker("service", "rm", "web", "client", "guarded")


@pytest.mark.soak
def test_rebalancing_and_a_drain_leave_no_gap(manager: Daemon) -> None:
    for name in ("w1", "w2"):
        manager.shoal("node", "update", "--availability", "drain", name)
    create(manager, "spread", "--replicas", "3")
    create(manager, "follows", "--replicas", "3", "--rebalance", "1")
    manager.wait_running("spread", 3)
    manager.wait_running("follows", 3)
    for name in ("w1", "w2"):
        manager.shoal("node", "update", "--availability", "active", name)
    least = 3

    def even() -> bool:
        nonlocal least
        least = min(least, len(manager.tasks("spread")))
        return sorted(places(manager, "spread").values()) == [1, 1, 1]

    manager.shoal("service", "rebalance", "--detach", "--parallelism", "2", "spread")
    wait_until(even, what="a task on each node", every=0.02)
    wait_until(
        lambda: len(places(manager, "follows")) == 3,
        what="a service to move by itself to nodes that take tasks again",
    )
    drained = node_id(manager, "w1")
    (there,) = (one["Slot"] for one in manager.tasks("spread") if one["NodeID"] == drained)
    said = manager.shoal(
        "node", "update", "--availability", "drain", "--order", "start-first", "--dry-run", "w1"
    )
    assert mentions(said, f"spread.{there}", "rescheduled")
    assert re.search(r"spread +[^\d\n]*3[^\d\n]+3\b", said), "all three tasks stay available"
    assert manager.get("/nodes/w1")["Spec"]["Availability"] == "active"
    manager.shoal("node", "update", "--availability", "drain", "--order", "start-first", drained)

    def empty() -> bool:
        nonlocal least
        least = min(least, len(manager.tasks("spread")))
        return drained not in places(manager, "spread")

    wait_until(empty, what="the drained node to be empty", every=0.02)
    assert least == 3
    manager.shoal("node", "update", "--availability", "active", "w1")
    assert "io.shoal.drain-order" not in manager.docker("node", "inspect", "w1")
    manager.docker("service", "rm", "spread", "follows")


def test_a_database_that_left_its_data_behind_is_named_and_finds_it_again(manager: Daemon) -> None:
    """The cure of `status` is typed as it stands there."""
    create(
        manager,
        "base",
        "--mount",
        "type=volume,source=base-data,target=/data",
        "--label",
        "io.shoal.sticky=false",
        "--constraint",
        "node.hostname!=m1",
    )
    manager.wait_running("base", 1)
    [first] = places(manager, "base")
    there = str(manager.get(f"/nodes/{first}")["Description"]["Hostname"])
    manager.shoal("node", "update", "--availability", "drain", there)
    wait_until(
        lambda: first not in places(manager, "base") and manager.tasks("base"), what="it runs elsewhere"
    )
    manager.shoal("node", "update", "--availability", "active", there)

    def named() -> list[dict[str, Any]]:
        return [one for one in manager.problems("volume_empty") if mentions(one["Title"], "base-data")]

    wait_until(named, what="the empty volume is named")
    [trouble] = named()
    assert mentions(trouble["Title"], there)
    assert mentions(manager.shoal("service", "why", "base"), "empty", "base-data", there)
    manager.shoal(*trouble["Cure"]["Command"].split()[1:])
    manager.wait_running("base", 1)
    assert list(places(manager, "base")) == [first]
    assert named() == []
    manager.docker("service", "rm", "base")


def test_an_only_replica_keeps_its_files_without_a_label(manager: Daemon) -> None:
    """Each task appends to a file, which must have every line after a start-first update and a drain."""
    script = "echo started >>/files/log; exec sleep 100000"
    manager.docker(
        *("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period=0s", "--name=wiki"),
        *("--update-order", "start-first", "--mount", "source=wiki,target=/files"),
        *("--constraint", "node.hostname!=m1", IMAGE, "sh", "-c", script),
    )

    def wait_for_starts(count: int) -> None:
        def read() -> bool:
            with suppress(CommandFailed):
                return manager.shoal("exec", "wiki.1", "cat", "/files/log").split() == ["started"] * count
            return False

        wait_until(read, what=f"{count} tasks to have written to one volume")

    wait_for_starts(1)
    [home] = places(manager, "wiki")
    there = str(manager.get(f"/nodes/{home}")["Description"]["Hostname"])
    manager.docker("service", "update", "--detach", "--env-add", "A=1", "wiki")
    wait_for_starts(2)
    manager.docker(
        "node", "update", "--availability", "drain", "--label-add=io.shoal.drain-volumes=keep", there
    )
    wait_until(saying(manager, ("volume move wiki",), "service", "why", "wiki"), what="it waits")
    manager.shoal("node", "update", "--availability", "active", there)
    wait_for_starts(3)
    manager.docker("service", "rm", "wiki")
    wait_until(
        lambda: not failed(manager, "volume", "rm", "--node", there, "wiki"), what="its volume is free"
    )


STICKY = """
services:
  db:
    image: shoal-lab
    command: sh -c 'echo started >> /data/log; trap "exit 0" TERM; sleep 100000 & wait'
    volumes: [data:/data]
    deploy: {update_config: {order: start-first}}
volumes:
  data: {labels: {io.shoal.sticky: "true"}}
"""


def test_a_database_stays_with_its_volume_through_a_drain_an_update_and_a_new_stack(
    manager: Daemon, tmp_path: Path
) -> None:
    (tmp_path / "stack.yml").write_text(STICKY)
    deploy = ("stack", "deploy", "--resolve-image", "never", "-c", str(tmp_path / "stack.yml"), "keep")
    manager.docker(*deploy)
    manager.wait_running("keep_db", 1)
    [home] = places(manager, "keep_db")
    there = str(manager.get(f"/nodes/{home}")["Description"]["Hostname"])
    manager.shoal("node", "update", "--availability", "drain", "--move-volumes=false", there)
    waits = ("keep_data", there, "drained")
    wait_until(saying(manager, waits, "service", "why", "keep_db"), what="it waits")
    manager.shoal("node", "update", "--availability", "active", there)
    manager.wait_running("keep_db", 1)
    manager.shoal("service", "update", "--detach=false", "--env-add", "A=1", "keep_db")
    manager.docker("stack", "rm", "keep")
    manager.docker(*deploy)
    manager.wait_running("keep_db", 1)
    wait_until(
        lambda: manager.shoal("exec", "keep_db.1", "cat", "/data/log").split() == ["started"] * 4,
        what="all four tasks to have written to one volume",
    )
    [line] = [
        line.split()
        for line in manager.shoal("volume", "ls", "--long").splitlines()
        if line.startswith("keep_data")
    ]
    assert line[1] == there
    assert line[-2:] == ["keep_db.1", "-"]
    manager.docker("stack", "rm", "keep")
    elsewhere = next(node["Description"]["Hostname"] for node in manager.get("/nodes") if node["ID"] != home)
    assert mentions(
        refused(manager, "volume", "set-primary", "keep_data", elsewhere).output,
        elsewhere,
        "does not exist",
        "keep_data",
    )
    wait_until(
        lambda: not failed(manager, "volume", "rm", "--node", there, "keep_data"), what="its volume is free"
    )
    assert "keep_data" not in {one["Name"] for one in manager.get("/shoal/volumes")}


def test_a_volume_that_only_the_swarm_still_knows_is_removed_without_an_error(manager: Daemon) -> None:
    there = manager.name
    manager.docker("volume", "create", "gone")
    manager.shoal("volume", "set-primary", "gone", there)
    manager.engine("volume", "rm", "gone")
    manager.shoal("volume", "rm", "--node", there, "gone")
    assert "gone" not in {one["Name"] for one in manager.get("/shoal/volumes")}
    assert "no such volume" in refused(manager, "volume", "rm", "--node", there, "gone").output


def test_any_kept_version_can_be_gone_back_to(manager: Daemon) -> None:
    create(manager, "hist", "--env", "V=1")
    manager.wait_running("hist", 1)
    for number in (2, 3):
        manager.shoal("service", "update", "--detach", "--env-add", f"V={number}", "hist")
    shown = manager.shoal("service", "history", "--no-trunc", "hist").splitlines()
    assert len(shown) == 4
    assert "TaskTemplate.ContainerSpec.Env: V=2 -> V=3" in shown[1]
    manager.shoal("service", "rollback", "--detach", "--to", shown[3].split()[0], "hist")
    spec = manager.get("/services/hist")["Spec"]
    assert spec["TaskTemplate"]["ContainerSpec"]["Env"] == ["V=1"]
    wait_until(
        lambda: [one["Spec"]["ContainerSpec"]["Env"] for one in manager.tasks("hist")] == [["V=1"]],
        what="the task of the first version",
    )
    manager.docker("service", "rm", "hist")


def test_an_update_is_paused_by_hand_and_gone_on_with(manager: Daemon) -> None:
    create(manager, "halted", "--update-monitor", "1h")
    manager.wait_running("halted", 1)
    assert mentions(refused(manager, "service", "update", "--pause", "halted").output, "halted", "pause")
    manager.shoal("service", "update", "--detach", "--env-add", "V=2", "halted")
    manager.shoal("service", "update", "--pause", "halted")
    status = manager.get("/services/halted")["UpdateStatus"]
    assert status["State"] == "paused"
    assert mentions(status["Message"], "paused", "root", "service update --continue halted")
    failed = refused(manager, "service", "update", "--continue", "--image", "other", "halted")
    assert mentions(failed.output, "combined", "--continue")
    manager.shoal("service", "update", "--continue", "--detach", "halted")
    assert manager.get("/services/halted")["UpdateStatus"]["State"] == "updating"
    wait_until(
        lambda: [one["Spec"]["ContainerSpec"].get("Env") for one in manager.tasks("halted")] == [["V=2"]],
        what="the new task",
    )
    manager.docker("service", "rm", "halted")


def test_a_deploy_that_does_not_converge_exits_with_two_and_the_reason(
    manager: Daemon, tmp_path: Path
) -> None:
    file = tmp_path / "stack.yml"
    file.write_text(
        f"""
services:
  app: {{image: {IMAGE}, deploy: {{placement: {{constraints: [node.labels.no==where]}}}}}}
  web: {{image: {IMAGE}, command: sh -c "exit 9", deploy: {{restart_policy: {{delay: 500ms}}}}}}
  job: {{image: {IMAGE}, command: sh -c "exit 8", deploy: {{mode: replicated-job, restart_policy: {{condition: none}}}}}}
"""
    )
    failed = refused(
        manager,
        "stack",
        "deploy",
        "--resolve-image",
        "never",
        "--detach=false",
        "--quiet",
        "-c",
        str(file),
        "bad",
    )
    assert failed.status == 2
    assert mentions(failed.output, "bad_job", "replica 1", "failed")
    ill = ("--args", 'sh -c "exit 7"', "--update-monitor", "1h")  # a busy machine may tell late of the end
    failed = refused(manager, "service", "update", "--no-resolve-image", "--quiet", *ill, "bad_web")
    assert (failed.status, "non-zero exit (7)" in failed.output) == (2, True)
    file.write_text(
        f"services: {{web: {{image: {IMAGE}, deploy: {{placement: {{constraints: "
        f"[node.labels.no==where]}}}}}}}}"
    )
    deploy = ("stack", "deploy", "--resolve-image", "never", "-c", str(file))
    manager.shoal(*deploy, "bad")
    wait_until(
        saying(manager, ("no suitable node",), "service", "ps", "--no-trunc", "bad_web"), what="it waits"
    )
    failed = refused(manager, *deploy, "--detach=false", "--quiet", "--wait-timeout", "1s", "bad")
    assert failed.status == 2
    assert "scheduling constraints not satisfied on 3 nodes" in failed.output
    manager.shoal("stack", "rm", "bad")


def test_a_device_of_the_host_and_a_named_resource_are_in_the_container(manager: Daemon) -> None:
    own = ("--device", "/dev/null:/dev/mine:rw", "--generic-resource", "card=1")
    create(manager, "dev", *own, "--constraint", "node.role==manager")
    (task,) = manager.wait_running("dev", 1)
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    assert manager.docker("exec", container, "ls", "/dev/mine") == "/dev/mine"
    assert manager.docker("exec", container, "sh", "-c", "echo $DOCKER_RESOURCE_CARD") == "c1"
    manager.docker("service", "scale", "--detach", "dev=2")
    wait_until(saying(manager, ("card", "m1", 0, 1), "service", "why", "dev"), what="the reason")
    manager.docker("service", "rm", "dev")


def test_what_ran_returns_after_an_update_that_no_engine_can_start(manager: Daemon) -> None:
    """An engine only looks for a device at the start, when the old task has stopped."""
    create(manager, "kept")
    manager.wait_running("kept", 1)
    said = failed(manager, "service", "update", "--no-resolve-image", "--device", "/dev/not-there", "kept")
    assert "/dev/not-there" in said
    manager.wait_running("kept", 1)
    manager.shoal("service", "rm", "kept")
