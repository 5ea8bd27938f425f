"""Clients without timeouts get an error soon after their server's task on a lost node is replaced.

Run with `-s` to see the measured times.
"""

import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from integration.apps.rig import Rig, start_rig
from testkit.cluster_rig import Daemon
from testkit.engine_choice import skip_without_dockerd
from testkit.registry import REGISTRY
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1200)]
POSTGRES, PYTHON = f"{REGISTRY}/postgres:15", f"{REGISTRY}/python:3.11"
LIMIT = 15.0
WORKLOADS = {
    "busy": "SELECT 1 \\watch 0.2\n",
    "waiting for a reply": "SELECT pg_sleep(3600);\n",
    "idle": "",
}
HANGING_SERVER = """
import http.server, pathlib, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200); self.send_header("Content-Length", "0"); self.end_headers()
    def do_POST(self):
        pathlib.Path("/posted").touch(); time.sleep(3600)
http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""


@pytest.fixture(scope="module")
def rig() -> Iterator[Rig]:
    skip_without_dockerd()
    directory = Path(tempfile.mkdtemp(prefix="apps-"))
    with start_rig("lost", directory, ["postgres", "python"], workers=1) as running:
        yield running
    shutil.rmtree(directory, ignore_errors=True)


def find_container(manager: Daemon, service: str) -> str:
    return manager.wait_running(service, 1)[0]["Status"]["ContainerStatus"]["ContainerID"]


def open_session(stack: ExitStack, command: list[str], host: str, port: int) -> subprocess.Popen[str]:
    """Start `psql` with the command prefix, and wait until it has run a query."""
    options = ("-XqAt", "-v", "ON_ERROR_STOP=1", "-U", "postgres", "-h", host, "-p", str(port))
    psql = subprocess.Popen(
        (*command, "psql", *options),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    stack.enter_context(psql)
    stack.callback(psql.kill)
    assert query(psql, "SELECT 1;\n") == "1"
    return psql


def send(psql: subprocess.Popen[str], text: str) -> None:
    psql.stdin.write(text)
    psql.stdin.flush()


def query(psql: subprocess.Popen[str], text: str) -> str:
    send(psql, text)
    return psql.stdout.readline().strip() or psql.stderr.read()


def post(rig: Rig) -> int:
    """Send a request through HTTP ingress that the task never answers, and return the status."""
    curl = ("curl", "-s", "-m", "300", "-o", "/dev/null", "-w", "%{http_code}", "-H", "Host: slow.example")
    return int(rig.outside.run(*curl, "-d", "x", f"http://{rig.manager.address}/"))


def test_clients_get_an_error_when_their_task_is_replaced_and_not_while_it_waits(rig: Rig) -> None:
    manager, worker = rig.manager, rig.cluster.daemons["w1"]
    create = ("service", "create", "--detach", "--stop-grace-period", "0s", "--name")
    server = ("--network", "net", "-e", "POSTGRES_HOST_AUTH_METHOD=trust", "--health-interval", "1s")
    server += ("--health-cmd", "pg_isready -h 127.0.0.1", "--health-start-period", "5m")
    manager.shoal("network", "create", "-d", "overlay", "net")
    manager.shoal(
        *create, "client", "--network", "net", "--constraint", "node.role==manager", POSTGRES, "sleep", "inf"
    )
    client = ["docker", "-H", manager.engine_url, "exec", "-i", find_container(manager, "client")]
    manager.shoal("node", "update", "--availability", "pause", "m1")
    # Without the label, the database would wait for its node.
    manager.shoal(*create, "db", *server, "-p", "5432:5432", "--label", "io.shoal.sticky=false", POSTGRES)
    manager.shoal(
        *create, "pinned", *server, "-p", "5433:5432", "--constraint", "node.role==worker", POSTGRES
    )
    manager.shoal(
        *create, "slow", "--web", "slow.example=8000", "--web-plain", PYTHON, "python", "-c", HANGING_SERVER
    )
    (old,), (pinned,) = (manager.wait_running(name, 1) for name in ("db", "pinned"))
    slow = find_container(manager, "slow")
    manager.shoal("node", "update", "--availability", "active", "m1")
    # The image's psql, on a host that is not a node.
    image_root = f"/proc/{manager.engine('inspect', '-f', '{{.State.Pid}}', client[-1]).strip()}/root"
    outside = [*rig.outside.command("chroot", image_root, "env", "PATH=/usr/lib/postgresql/15/bin")]

    def list_routes(service: str, port: int) -> dict[str, tuple[list[str], str, int]]:
        return {
            "VIP": (client, service, 5432),
            "task address": (client, f"tasks.{service}", 5432),
            "published port": (outside, manager.address, port),
        }

    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        kept = [open_session(stack, *route) for route in list_routes("pinned", 5433).values()]
        sessions = {
            (name, workload): open_session(stack, *route)
            for name, route in list_routes("db", 5432).items()
            for workload in WORKLOADS
        }
        for (_, workload), psql in sessions.items():
            send(psql, WORKLOADS[workload])
        request = pool.submit(post, rig)
        wait_until(lambda: worker.engine("exec", slow, "ls", "/posted"), what="the request has arrived")

        rig.cluster.lab.unplug("w1")
        # The last poll that finds the task in place gives an upper bound for all times.
        replaced_at = time.monotonic()
        while (now := time.monotonic()) and manager.get(f"/tasks/{old['ID']}")["DesiredState"] == "running":
            replaced_at = now
            time.sleep(0.05)
        seconds: dict[tuple[str, str], float] = {}
        while len(seconds) <= len(sessions) and (elapsed := time.monotonic() - replaced_at) < LIMIT:
            if request.done():
                seconds.setdefault(("HTTP ingress", "POST"), elapsed)
            for (name, workload), psql in sessions.items():
                if psql.poll() is not None:
                    seconds.setdefault((name, workload), elapsed)
                elif workload == "idle" and (name, "busy") in seconds:
                    send(psql, "SELECT 1;\n")  # psql reads from its connection only during a query
                    psql.wait(LIMIT)
            time.sleep(0.05)
        print(
            *(f"{name}, {workload}: {value:.1f} s" for (name, workload), value in seconds.items()), sep="\n"
        )
        assert seconds.keys() == {*sessions, ("HTTP ingress", "POST")}
        assert request.result() == 502
        for key, psql in sessions.items():
            assert "connection to server was lost" in psql.stderr.read(), key

        manager.wait_running("db", 1)
        for route in list_routes("db", 5432).values():
            open_session(stack, *route)
        rig.cluster.lab.plug("w1")
        assert [query(psql, "SELECT 2;\n") for psql in kept] == ["2"] * len(kept)
        wait_until(lambda: manager.get("/nodes/w1")["Status"]["State"] == "ready", what="w1 is back")
        assert manager.wait_running("pinned", 1)[0]["ID"] == pinned["ID"]
        assert [query(psql, "SELECT 3;\n") for psql in kept] == ["3"] * len(kept)
