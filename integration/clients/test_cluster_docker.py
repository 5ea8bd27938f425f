"""The stock docker CLI drives a real cluster: every resource of the swarm, through any manager."""

import json
import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.host_state import files_with
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]
IMAGE = "shoal-lab"
SLEEP = ("sleep", "100000")


def create(manager: Daemon, name: str, *flags: str, command: tuple[str, ...] = SLEEP) -> str:
    quick = ("--detach", "--no-resolve-image", "--stop-grace-period", "0s")
    return manager.docker("service", "create", *quick, "--name", name, *flags, IMAGE, *command)


def ids(tasks: Iterable[dict[str, Any]]) -> set[str]:
    return {task["ID"] for task in tasks}


def container_of(task: dict[str, Any]) -> str:
    return str(task["Status"]["ContainerStatus"]["ContainerID"])


def test_every_manager_shows_the_same_nodes_and_one_leader(cluster: Cluster) -> None:
    seen = set()
    for name in ("m1", "m2", "m3"):
        nodes = cluster.daemons[name].get("/nodes")
        seen.add(
            tuple(
                sorted(
                    (node["Description"]["Hostname"], node["Spec"]["Role"], node["Status"]["State"])
                    for node in nodes
                )
            )
        )
        assert sum(node.get("ManagerStatus", {}).get("Leader", False) for node in nodes) == 1
    assert len(seen) == 1
    assert {host for host, _, _ in seen.pop()} == {"m1", "m2", "m3", "w1", "w2"}


def test_a_service_created_on_a_follower_spreads_and_keeps_the_tasks_that_stay(cluster: Cluster) -> None:
    follower = next(
        cluster.daemons[name] for name in ("m1", "m2", "m3") if cluster.daemons[name] is not cluster.leader()
    )
    create(follower, "web", "--replicas", "2", "--update-monitor", "100ms")
    two = ids(cluster.leader().wait_running("web", 2))
    follower.docker("service", "scale", "web=5")
    five = cluster.leader().wait_running("web", 5)
    assert two <= ids(five)
    assert len({task["NodeID"] for task in five}) == 5, "five replicas on five nodes"
    assert sorted(task["Slot"] for task in five) == [1, 2, 3, 4, 5]
    follower.docker("service", "scale", "--detach", "web=1")
    assert ids(follower.wait_running("web", 1)) < ids(five)


def test_a_global_service_runs_on_every_node_and_is_heard_through_any_manager(
    cluster: Cluster, manager: Daemon
) -> None:
    create(
        manager, "talk", "--mode", "global", command=("sh", "-c", "echo I am $HOSTNAME; exec sleep 100000")
    )
    assert len({task["NodeID"] for task in manager.wait_running("talk", 5)}) == 5

    def heard(asked: str) -> bool:
        lines = cluster.daemons[asked].docker("service", "logs", "--no-task-ids", "talk").splitlines()
        return sorted(line.split("@")[1].split()[0] for line in lines if "I am" in line) == sorted(
            cluster.daemons
        )

    for name in ("m1", "m3"):
        wait_until(partial(heard, name), what=f"{name} tells what each task said")


def test_a_job_completes_and_stays_complete(manager: Daemon) -> None:
    manager.docker(
        "service",
        "create",
        "--no-resolve-image",
        "--name",
        "job",
        "--mode",
        "replicated-job",
        "--replicas",
        "2",
        IMAGE,
        "true",
    )
    assert (
        manager.docker("service", "ls", "--format", "{{.Replicas}}", "--filter", "name=job")
        == "0/2 (2/2 completed)"
    )


def test_a_task_stopped_behind_our_back_has_a_successor_where_the_constraint_wants_it(
    cluster: Cluster, manager: Daemon
) -> None:
    create(manager, "web", "--constraint", "node.hostname==w2", "--replicas", "2", "--restart-delay", "0s")
    first, second = manager.wait_running("web", 2)
    cluster.daemons["w2"].docker("stop", "-t", "0", container_of(first))
    (fresh,) = wait_until(
        lambda: [one for one in manager.tasks("web") if one["ID"] not in ids((first, second))],
        what="a new task takes its place",
    )
    assert (fresh["Slot"], fresh["NodeID"]) == (first["Slot"], second["NodeID"])


def test_an_update_replaces_what_it_changes_and_a_rollback_returns(manager: Daemon) -> None:
    create(
        manager,
        "web",
        "--replicas",
        "2",
        "--update-monitor",
        "200ms",
        "--update-delay",
        "0s",
        "--rollback-monitor",
        "200ms",
    )
    first = ids(manager.wait_running("web", 2))
    manager.docker("service", "update", "--quiet", "--label-add", "team=a", "web")
    assert ids(manager.wait_running("web", 2)) == first, "a service's own label restarts nothing"
    manager.docker("service", "update", "--env-add", "COLOUR=blue", "--quiet", "web")
    assert not ids(manager.wait_running("web", 2)) & first
    wait_until(
        lambda: manager.get("/services/web")["UpdateStatus"]["State"] == "completed",
        what="the update is complete",
    )
    manager.docker("service", "rollback", "--quiet", "web")
    assert "Env" not in manager.get("/services/web")["Spec"]["TaskTemplate"]["ContainerSpec"]
    wait_until(
        lambda: manager.get("/services/web")["UpdateStatus"]["State"] == "rollback_completed",
        what="the rollback is complete",
    )


def test_a_secret_and_a_config_reach_only_their_users_and_go_with_them(
    cluster: Cluster, manager: Daemon
) -> None:
    begun = manager.docker("info", "--format", "{{.SystemTime}}")
    manager.docker("secret", "create", "password", "-", stdin=b"hunter2")
    manager.docker("config", "create", "page", "-", stdin=b"hello")
    create(
        manager, "web", "--constraint", "node.hostname==w1",
        "--secret", "source=password,target=pw,uid=3,gid=4,mode=0400", "--config", "source=page,target=/etc/page",
    )  # fmt: skip
    (task,) = manager.wait_running("web", 1)
    home, container = cluster.daemons["w1"], container_of(task)
    shown = home.docker(
        "exec", container, "sh", "-c", "cat /run/secrets/pw /etc/page; stat -c ' %u %g %a' /run/secrets/pw"
    )
    assert shown == "hunter2hello 3 4 400"
    assert "hunter2" not in home.docker("inspect", container)
    secrets = home.folder / "run" / "secrets"
    assert any(b"hunter2" in path.read_bytes() for path in secrets.rglob("*") if path.is_file())
    assert not (cluster.daemons["w2"].folder / "run" / "secrets" / task["ID"]).exists()
    with pytest.raises(CommandFailed, match="secret 'password' is in use by the following service: web"):
        manager.docker("secret", "rm", "password")
    manager.docker("service", "rm", "web")
    wait_until(
        lambda: not [path for path in secrets.rglob("*") if path.is_file()],
        what="the secret is gone from the node",
    )
    for daemon in cluster.daemons.values():
        found = files_with(daemon.folder / "data" / "swarm", b"hunter2")
        assert found == [], "a secret lies on a disk in the clear"
    manager.docker("secret", "rm", "password")
    manager.docker("config", "rm", "page")
    told = manager.docker(
        *("events", "--since", begun, "--until", manager.docker("info", "--format", "{{.SystemTime}}")),
        *(
            "--filter",
            "type=secret",
            "--filter",
            "type=config",
            "--format",
            "{{.Type}} {{.Action}} {{.Actor.Attributes.name}}",
        ),
    )
    assert told.splitlines() == [
        "secret create password",
        "config create page",
        "secret remove password",
        "config remove page",
    ]


def test_a_stack_comes_changes_and_goes(manager: Daemon, tmp_path: Path) -> None:
    file = tmp_path / "stack.yml"
    file.write_text(
        f"""
services:
  web:
    image: {IMAGE}
    command: [sh, -c, "exec sleep 1000"]
    stop_grace_period: 0s
    networks: [front]
    deploy: {{replicas: 1, placement: {{constraints: [node.hostname==w1]}}}}
  db:
    image: {IMAGE}
    networks: [front]
    deploy: {{replicas: 0}}
networks:
  front:
"""
    )
    manager.docker("stack", "deploy", "--detach=true", "--resolve-image=never", "-c", str(file), "shop")
    (task,) = manager.wait_running("shop_web", 1)
    assert task["NetworksAttachments"][0]["Network"]["Spec"]["Name"] == "shop_front"
    assert manager.docker("stack", "ls", "--format", "{{.Name}} {{.Services}}") == "shop 2"
    assert manager.docker("stack", "services", "-q", "shop").count("\n") == 1
    file.write_text(file.read_text().replace("replicas: 1", "replicas: 2"))
    manager.shoal("stack", "deploy", "--detach=true", "--resolve-image=never", "-c", str(file), "shop")
    assert task["ID"] in ids(manager.wait_running("shop_web", 2))
    manager.docker("stack", "rm", "shop")
    wait_until(
        lambda: "shop_front" not in {one["Name"] for one in manager.get("/networks")},
        what="the network goes too",
    )


def test_names_and_virtual_addresses_work_across_nodes(cluster: Cluster, manager: Daemon) -> None:
    manager.docker("network", "create", "-d", "overlay", "front")
    answer = "while :; do printf 'HTTP/1.0 200 OK\\r\\n\\r\\n%s\\n' $HOSTNAME | nc -l -p 8000; done"
    create(
        manager,
        "web",
        "--network",
        "front",
        "--replicas",
        "2",
        "--constraint",
        "node.hostname!=w1",
        command=("sh", "-c", answer),
    )
    create(manager, "client", "--network", "front", "--constraint", "node.hostname==w1")
    tasks = manager.wait_running("web", 2)
    assert len({task["NodeID"] for task in tasks}) == 2
    container = container_of(manager.wait_running("client", 1)[0])

    def inside(script: str) -> list[str]:
        return cluster.daemons["w1"].docker("exec", container, "sh", "-c", script).split()

    ask = "for _ in $(seq 12); do printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 2 web 8000 | tail -1; done"
    wait_until(
        lambda: set(inside(ask)) == {container_of(task)[:12] for task in tasks},
        what="both tasks answer by the service's name",
    )
    own = {task["NetworksAttachments"][0]["Addresses"][0].split("/")[0] for task in tasks}
    assert own <= set(inside("nslookup tasks.web"))
    vip = manager.get("/services/web")["Endpoint"]["VirtualIPs"][0]["Addr"].split("/")[0]
    assert vip in inside("nslookup web")
    manager.docker("service", "rm", "web", "client")
    wait_until(lambda: manager.docker("network", "rm", "front"), what="the network can be removed")


def test_containers_of_both_kinds_share_one_machine_and_its_socket(manager: Daemon) -> None:
    """What Traefik, Portainer and cron jobs do: a bind of /var/run/docker.sock is Shoal's socket, where the
    swarm is seen too.
    """
    assert manager.docker("run", "--rm", "-i", IMAGE, "cat", stdin=b"half-closed") == "half-closed"
    manager.docker("run", "-d", "--name", "plain", IMAGE, *SLEEP)
    bind = "type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock"
    create(manager, "watcher", "--constraint", "node.hostname==m1", "--mount", bind)
    (task,) = manager.wait_running("watcher", 1)
    (mount,) = json.loads(manager.docker("inspect", container_of(task)))[0]["Mounts"]
    assert (mount["Source"], mount["Destination"]) == (str(manager.socket), "/var/run/docker.sock")
    assert set(manager.docker("ps", "--format", "{{.Names}}").split()) == {"plain", f"watcher.1.{task['ID']}"}
    manager.docker("rm", "-f", "plain")


def test_events_tell_what_happens_to_services(manager: Daemon) -> None:
    begun = manager.docker("info", "--format", "{{.SystemTime}}")
    create(manager, "web", "--constraint", "node.labels.no==where")
    manager.docker("service", "scale", "--detach", "web=2")
    manager.docker("service", "rm", "web")
    ended = str(int(time.time()) + 1)
    lines = manager.docker(
        "events", "--since", begun, "--until", ended, "--filter", "type=service", "--format", "{{json .}}"
    ).splitlines()
    events = [json.loads(line) for line in lines]
    assert (
        next(event["Action"] for event in events if event["Actor"]["Attributes"]["name"] == "web") == "create"
    )
    update = next(event for event in events if event["Actor"]["Attributes"].get("replicas.new") == "2")
    assert (update["Actor"]["Attributes"]["replicas.old"], update["scope"]) == ("1", "swarm")
    assert events[-1]["Action"] == "remove"
