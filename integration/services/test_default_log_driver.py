"""The cluster's default log driver ships a task's output, and never keeps a task from starting."""

import json
import socket
from contextlib import ExitStack

import pytest

from testkit.engine_choice import is_containerd
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy", "reset_driver")]
PORT = 5514
ADDRESS = f"tcp://127.0.0.1:{PORT}"


@pytest.fixture
def reset_driver(manager):
    yield
    manager.shoal("swarm", "update", "--log-driver", "")
    assert manager.get("/swarm")["Spec"]["TaskDefaults"] == {}


@pytest.fixture
def node(cluster):
    return cluster.daemons["w1"]


def create(manager, name, *flags):
    fixed = "-d --no-resolve-image --stop-grace-period 0s --drain-timeout 0s --constraint node.hostname==w1"
    command = ("sh", "-c", f"echo hello from {name}; exec sleep 1d")
    manager.shoal("service", "create", "--name", name, *fixed.split(), *flags, "shoal-lab", *command)
    manager.wait_running(name, 1)


def get_container(manager, name):
    (task,) = manager.wait_running(name, 1)
    return task["Status"]["ContainerStatus"]["ContainerID"]


def wait_for_logs(manager, name):
    wait_until(
        lambda: f"hello from {name}" in manager.shoal("service", "logs", name), what="its logs are read"
    )


def listen(node, backlog):
    with node.host.inside():
        return socket.create_server(("127.0.0.1", PORT), backlog=backlog)


def test_logs_stay_local_until_the_collector_is_up(manager, node):
    manager.shoal("swarm", "update", "--log-driver", "syslog", "--log-opt", f"syslog-address={ADDRESS}")
    manager.shoal("swarm", "update", "--log-opt", "tag={{.Name}}")  # keeps the address, which it reads masked
    create(manager, "own", "--log-driver", "json-file")
    create(manager, "shipped")
    assert len(manager.shoal("service", "ps", "-q", "shipped").split()) == 1
    wait_for_logs(manager, "shipped")
    (problem,) = manager.problems("logs_not_shipped")
    assert "service update --force shipped" in json.dumps(problem)
    if is_containerd():
        return  # it has no remote drivers

    with listen(node, backlog=8) as collector:
        manager.shoal("service", "update", "--detach", "--force", "shipped")
        collector.settimeout(30)
        received = b""
        while b"hello from shipped" not in received:  # the node's own test of the address sends nothing
            with collector.accept()[0] as connection:
                connection.settimeout(30)
                received = connection.recv(4096)
        assert b"shipped.1." in received
        container = get_container(manager, "shipped")
        assert manager.docker("logs", container) == "hello from shipped"
        assert manager.shoal("service", "logs", "shipped").count("hello from shipped") == 2
    wait_until(lambda: not manager.problems("logs_not_shipped"), what="the problem is gone")
    assert "LogDriver" not in manager.get("/services/shipped")["Spec"]["TaskTemplate"]
    assert ADDRESS in node.engine("inspect", container)
    assert ADDRESS not in manager.docker("inspect", container)
    journals = [path.read_bytes() for path in node.folder.rglob("*journal*") if path.is_file()]
    assert journals
    assert not any(ADDRESS.encode() in journal for journal in journals)


def test_task_starts_although_the_engine_rejects_an_option(manager):
    options = ("--log-opt", "syslog-address=carrier-pigeon://token-5d1e@logs")
    manager.shoal("swarm", "update", "--log-driver", "syslog", *options)
    create(manager, "invalid")
    wait_for_logs(manager, "invalid")
    (problem,) = manager.problems("logs_not_shipped")
    assert "token-5d1e" not in json.dumps([problem, manager.tasks("invalid")])


@pytest.mark.soak
def test_task_does_not_wait_for_a_silent_collector(manager, node):
    manager.shoal("swarm", "update", "--log-driver", "syslog", "--log-opt", f"syslog-address={ADDRESS}")
    with ExitStack() as stack:
        stack.enter_context(listen(node, backlog=0))
        with node.host.inside():  # with a full backlog, the kernel drops further attempts
            stack.enter_context(socket.create_connection(("127.0.0.1", PORT)))
        create(manager, "silent")
    assert "does not answer" in json.dumps(manager.problems("logs_not_shipped"))
