"""`shoal port-forward` reaches a task on another node, and nothing else."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from testkit.commands import CommandFailed
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
SERVER = (
    "mkdir /www; hostname > /www/index.html; httpd -p 127.0.0.1:80 -h /www; httpd -p $(hostname -i):81 -h /www; "
    "exec nc -ll -p 7 -e cat"
)
CREATE = ("service", "create", "-d", "--no-resolve-image", "--stop-grace-period", "0s")


@contextmanager
def forwarding(*arguments, count=1, env=None):
    """Run the CLI, and yield it with the local ports that it prints."""
    command = (sys.executable, "-m", "shoal.cli.main", *arguments)
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True, env=env) as process:
        try:
            lines = [process.stdout.readline() for _ in range(count)]
            assert all(lines), process.stderr.read()
            yield process, [int(line.split()[2].rpartition(":")[2]) for line in lines]
        finally:
            process.terminate()


def exchange(port, request):
    """Send the request and half-close, while reading until EOF."""
    with socket.create_connection(("127.0.0.1", port), timeout=60) as sock, ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: (sock.sendall(request), sock.shutdown(socket.SHUT_WR)))
        return b"".join(iter(lambda: sock.recv(1 << 16), b""))


def test_connections_reach_the_current_task_on_a_worker(cluster, manager):
    manager.shoal(
        *CREATE, "--name", "echo", "--constraint", "node.hostname==w1", "shoal-lab", "sh", "-c", SERVER
    )
    try:
        [task] = manager.wait_running("echo", 1)
        arguments = ("-H", cluster.daemons["m2"].url, "port-forward", "echo", ":80", ":81", ":7", ":9")
        with forwarding(*arguments, count=4) as (process, (on_localhost, on_address, echo, closed)):

            def serves(port, task):
                hostname = task["Status"]["ContainerStatus"]["ContainerID"][:12]
                try:
                    return hostname.encode() in exchange(port, b"GET / HTTP/1.0\r\n\r\n")
                except ConnectionError:
                    return False

            wait_until(lambda: serves(on_localhost, task) and serves(on_address, task), what="it listens")
            data = os.urandom(8 << 20)
            assert exchange(echo, data) == data
            with pytest.raises(ConnectionResetError):
                exchange(closed, b"")
            assert "connection refused" in next(line for line in process.stderr if "echo:9 " in line)

            manager.shoal("service", "update", "-d", "--force", "--no-resolve-image", "echo")
            [new] = wait_until(
                lambda: [other for other in manager.wait_running("echo", 1) if other["ID"] != task["ID"]],
                what="the task is replaced",
            )
            wait_until(lambda: serves(on_localhost, new), what="the new task answers")
    finally:
        manager.remove_services()


def test_the_ports_of_a_host_are_out_of_reach(manager):
    manager.shoal(*CREATE, "--name", "hosted", "--network", "host", "--replicas", "0", "shoal-lab")
    try:
        with pytest.raises(CommandFailed, match="host's network"):
            manager.shoal("port-forward", "hosted", ":80", timeout=60)
    finally:
        manager.remove_services()
