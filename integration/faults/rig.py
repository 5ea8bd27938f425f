"""What the tests of this folder ask of their cluster: who is up, who manages, what runs where."""

from typing import Any

from testkit.cluster_rig import Cluster, Daemon
from testkit.host_state import TaskContainer, containers
from testkit.images import FOREVER

IMAGE = "shoal-lab"
MANAGERS = ("m1", "m2", "m3")
QUICK = ("--detach", "--no-resolve-image", "--stop-grace-period", "1s", "--restart-delay", "100ms")


def nodes(asked: Daemon) -> dict[str, dict[str, Any]]:
    """By host name; of a name that several nodes have, the one that is not down."""
    rows = sorted(asked.get("/nodes"), key=lambda node: node["Status"]["State"] != "down")
    return {node["Description"]["Hostname"]: node for node in rows}


def states(asked: Daemon) -> dict[str, str]:
    return {node["ID"]: node["Status"]["State"] for node in asked.get("/nodes")}


def state_of(asked: Daemon, name: str) -> str:
    return str(nodes(asked)[name]["Status"]["State"])


def reachable(asked: Daemon) -> list[str]:
    return [
        name
        for name, node in nodes(asked).items()
        if node.get("ManagerStatus", {}).get("Reachability") == "reachable"
    ]


def create(manager: Daemon, name: str, *flags: str, command: tuple[str, ...] = FOREVER) -> None:
    manager.docker("service", "create", "--name", name, *QUICK, *flags, IMAGE, *command)


def managers_but(cluster: Cluster, lost: Daemon) -> list[Daemon]:
    return [cluster.daemons[name] for name in MANAGERS if cluster.daemons[name] is not lost]


def running(cluster: Cluster) -> set[TaskContainer]:
    return containers(cluster.daemons.values())


def local_state(daemon: Daemon) -> str:
    return str(daemon.get("/info")["Swarm"]["LocalNodeState"])
