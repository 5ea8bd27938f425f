"""With only Docker's CLI, a stack is drained from node to node under writes, and takes its data along.

The stack has PostgreSQL, Caddy with its own CA, and an application with uploads and a cache. Clients outside
the cluster judge the result.
"""

import http.client
import shutil
import socket
import ssl
import tarfile
import threading
import time
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

from integration.faults.rig import IMAGE, MANAGERS, managers_but, state_of
from integration.faults.test_volume_moves import WORKERS, kill, pause, unplug
from testkit import postgres
from testkit.api_client import filtered
from testkit.images import busybox_archive, shared_libraries
from testkit.netlab import run_parallel
from testkit.waits import wait_until

CADDY = shutil.which("caddy")
pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not postgres.is_installed(), reason=f"needs PostgreSQL: {postgres.INSTALL}"),
    pytest.mark.skipif(not CADDY, reason="needs Caddy: apt-get install caddy"),
]
HOSTNAME, HTTPS_PORT = "shop.test", 8443
VOLUMES = ("shop_db", "shop_uploads", "shop_certificates", "shop_site")
SWITCH_MARGIN = 2.0
"""Seconds by which the nodes' routes can lag behind the tasks that the manager lists."""
FILES = {
    "Caddyfile": f"""\
{{
    skip_install_trust
    admin off
}}
{HOSTNAME} {{
    tls internal
    root * /srv
    reverse_proxy /cgi-bin/* app:8080
    file_server
}}
""",
    "upload": """\
#!/bin/sh
if [ "$QUERY_STRING" ]; then echo "$QUERY_STRING" > "/uploads/$QUERY_STRING" || exit; touch /cache/used; fi
printf 'Content-Type: text/plain\\r\\n\\r\\n'
if [ "$QUERY_STRING" ]; then echo stored; else find /uploads -type f -exec cat {} +; fi
""",
    "stack.yml": f"""\
version: "3.8"
x-workers: &workers
  placement: {{constraints: [node.role==worker]}}
services:
  db:
    image: localhost/postgres:15
    command: sh /start
    stop_signal: SIGINT
    ports: ["{postgres.PORT}:{postgres.PORT}"]
    volumes: ["db:/data"]
    deploy: *workers
  app:
    image: {IMAGE}
    command: [sh, -c, "trap exit TERM; httpd -f -p 8080 -h /www & wait"]
    configs: [{{source: upload, target: /www/cgi-bin/upload, mode: 0555}}]
    volumes: ["uploads:/uploads", "cache:/cache"]
    deploy: *workers
  proxy:
    image: localhost/caddy:2
    command: caddy run --config /Caddyfile
    environment: {{XDG_DATA_HOME: /data, XDG_CONFIG_HOME: /tmp}}
    configs: [Caddyfile]
    ports: ["{HTTPS_PORT}:443"]
    volumes: ["certificates:/data", "site:/srv"]
    deploy: *workers
configs:
  Caddyfile: {{file: ./Caddyfile}}
  upload: {{file: ./upload}}
volumes:
  db:
  uploads:
  certificates:
  site:
  cache: {{labels: {{io.shoal.sticky: "false"}}}}
""",
}


def caddy_archive(directory):
    archive = busybox_archive(directory, {"caddy": Path(CADDY)})
    with tarfile.open(archive, "a") as tar:
        for library in shared_libraries([Path(CADDY)]):
            tar.add(library.resolve(), str(library).lstrip("/"))
    return archive


class Shop:
    """The stack's clients. They trust only the root certificate that the first proxy has made."""

    def __init__(self, cluster):
        self.cluster, self.manager = cluster, cluster.daemons["m1"]
        self.database = postgres.PostgresClients(self.manager, [cluster.daemons[name] for name in MANAGERS])
        (task,) = self.manager.wait_running("shop_proxy", 1)
        run = ("exec", task["Status"]["ContainerStatus"]["ContainerID"], "sh", "-c")
        self.manager.docker(*run, "echo welcome > /srv/index.html")
        root = wait_until(
            lambda: self.manager.docker(*run, "cat /data/caddy/pki/authorities/local/root.crt || true"),
            what="Caddy has made its CA",
        )
        self._tls = ssl.create_default_context(cadata=root)
        self.certificates, self.uploads, self.failures, self.switch_times = set(), [], [], []
        wait_until(lambda: self._try_get("/cgi-bin/upload?first"), what="the application answers")

    def _try_get(self, path):
        with suppress(OSError, http.client.HTTPException):
            with self.manager.host.inside():
                plain = socket.create_connection((self.manager.address, HTTPS_PORT), timeout=30)
            with plain, self._tls.wrap_socket(plain, server_hostname=HOSTNAME) as secure:
                self.certificates.add(secure.getpeercert(binary_form=True))
                secure.sendall(f"GET {path} HTTP/1.1\r\nHost: {HOSTNAME}\r\n\r\n".encode())
                with http.client.HTTPResponse(secure) as response:
                    response.begin()
                    return response.read().decode() if response.status == 200 else ""
        return ""

    def _upload(self, stopped):
        for number in count():
            began = time.monotonic()
            if self._try_get(f"/cgi-bin/upload?{number}") == "stored\n":
                self.uploads.append(str(number))
            else:
                self.failures.append((began, time.monotonic()))
            if stopped.wait(0.1):
                return

    def _watch_switches(self, stopped):
        while not stopped.wait(0.2):
            with suppress(Exception):  # a fault may have struck this manager
                tasks = self.manager.get(filtered("/tasks", service=["shop_app", "shop_proxy"]))
                if sum(task["DesiredState"] == task["Status"]["State"] == "running" for task in tasks) < 2:
                    self.switch_times.append(time.monotonic())

    @contextmanager
    def clients(self):
        stopped = threading.Event()
        threads = [
            threading.Thread(target=work, args=(stopped,)) for work in (self._upload, self._watch_switches)
        ]
        with self.database.writers():
            for thread in threads:
                thread.start()
            try:
                self.wait_for_writes()
                yield
            finally:
                stopped.set()
                for thread in threads:
                    thread.join()

    def wait_for_writes(self):
        uploads, rows = len(self.uploads), len(self.database.acknowledged)
        wait_until(
            lambda: len(self.uploads) > uploads + 3 and len(self.database.acknowledged) > rows + 3,
            what="both clients write",
            seconds=300,
        )

    def check_data(self):
        uploads = {*self.uploads}
        assert not uploads - {*wait_until(lambda: self._try_get("/cgi-bin/upload"), what="a listing").split()}
        assert not self.database.lost()
        assert wait_until(lambda: self._try_get("/"), what="the site answers") == "welcome\n"
        assert len(self.certificates) == 1

    def set_availability(self, node, availability, manager=None):
        (manager or self.manager).docker("node", "update", "--availability", availability, node)

    def wait_until_empty(self, node):
        """Wait as a script does before it reboots the host, and check that it could."""
        wait_until(
            lambda: "Running" not in self.manager.docker("node", "ps", "--format", "{{.CurrentState}}", node),
            what=f"{node} runs no task",
            seconds=600,
        )
        assert node not in {self.find_node(name) for name in VOLUMES}

    def find_node(self, name):
        (volume,) = (volume for volume in self.manager.get("/shoal/volumes") if volume["Name"] == name)
        return volume["Home"]["Node"]


@pytest.fixture(scope="module")
def images(cluster, tmp_path_factory):
    for image, build in (("postgres:15", postgres.postgres_archive), ("caddy:2", caddy_archive)):
        archive = build(tmp_path_factory.mktemp("image"))
        run_parallel(
            lambda name, image=image, archive=archive: cluster.daemons[name].import_image(
                f"localhost/{image}", archive, "ENV PATH=/bin"
            ),
            WORKERS,
        )


@pytest.fixture
def shop(cluster, images, tmp_path):
    """The stack runs on w1."""
    manager = cluster.daemons["m1"]
    for name, content in FILES.items():
        (tmp_path / name).write_text(content)
    manager.docker("node", "update", "--availability", "pause", "w2")
    try:
        manager.docker(
            "stack", "deploy", "--resolve-image", "never", "-c", str(tmp_path / "stack.yml"), "shop"
        )
        shop = Shop(cluster)
        shop.set_availability("w2", "active")
        yield shop
    finally:
        for name in WORKERS:
            manager.docker("node", "update", "--availability", "active", name)
        manager.docker("stack", "rm", "shop")
        for name in WORKERS:
            for volume in (*VOLUMES, "shop_cache"):
                if volume in cluster.daemons[name].engine("volume", "ls", "-q").split():
                    manager.remove_volumes(volume, node=name)


@pytest.mark.parametrize("drains", [2, pytest.param(10, marks=pytest.mark.soak)])
def test_drains_lose_no_write_and_keep_the_certificate(shop, drains, record_property):
    with shop.clients():
        for number in range(drains):
            node = WORKERS[number % 2]
            shop.set_availability(node, "drain")
            shop.wait_until_empty(node)
            shop.wait_for_writes()
            shop.check_data()
            shop.set_availability(node, "active")
    shop.check_data()
    record_property("requests", f"{len(shop.uploads)} answered, {len(shop.failures)} failed")
    record_property("transactions", len(shop.database.acknowledged))
    assert not [
        (began, ended)
        for began, ended in shop.failures
        if not any(began - SWITCH_MARGIN < at < ended + SWITCH_MARGIN for at in shop.switch_times)
    ]


FAULTS = (
    ("source", kill, "copying"),
    ("source", kill, "switching"),
    ("target", kill, "switching"),
    ("target", unplug, "copying"),
    ("target", pause, "switching"),
    ("leader", kill, "copying"),
    ("leader", kill, "switching"),
    ("user", None, "copying"),
    ("user", None, "switching"),
    ("source", unplug, "switching"),
)


@pytest.mark.soak
def test_faults_during_the_moves_lose_nothing(shop, cluster):
    """An unplugged node stays away until it is down. The user's fault is to reactivate the node."""
    with shop.clients():
        for victim, strike, phase in FAULTS:
            source, leader = shop.find_node("shop_db"), cluster.leader()
            (target,), asked = {*WORKERS} - {source}, managers_but(cluster, leader)[0]
            shop.set_availability(source, "drain")
            wait_until(
                lambda asked=asked, phase=phase: has_reached(asked, phase),
                what=phase,
                seconds=600,
                every=0.02,
            )
            if strike is None:
                shop.set_availability(source, "active")
            else:
                daemon = {"source": cluster.daemons[source], "target": cluster.daemons[target]}.get(
                    victim, leader
                )
                heal = strike(cluster, daemon)
                if strike is unplug:
                    wait_until(
                        lambda asked=asked, name=daemon.name: state_of(asked, name) == "down", what="the loss"
                    )
                elif victim == "leader":
                    cluster.leader(managers_but(cluster, leader))
                else:
                    time.sleep(3)  # the length of the outage
                heal()
            wait_until(
                lambda source=source: is_settled(shop.manager, source), what="the moves end", seconds=600
            )
            shop.set_availability(source, "active")
            if (victim, strike) == ("source", unplug):
                return_proxy_to_its_data(shop)
            shop.wait_for_writes()
            shop.check_data()


def return_proxy_to_its_data(shop):
    """A proxy whose node went down before its volumes had moved starts empty. `status` names the way back."""
    shop.manager.wait_running("shop_proxy", 1)
    for problem in shop.manager.problems("volume_empty"):
        shop.manager.shoal(*problem["Cure"]["Command"].split()[1:])


def has_reached(manager, phase):
    (volume,) = (volume for volume in manager.get("/shoal/volumes") if volume["Name"] == "shop_db")
    move = volume.get("Move") and manager.get("/shoal/volumes/shop_db/move")
    return bool(move) and move.get("Phase") == phase and move["Volumes"][0]["Size"]


def is_settled(manager, node):
    is_ready = all(state_of(manager, name) == "ready" for name in WORKERS)
    return is_ready and not manager.get(f"/shoal/nodes/{node}/volume-moves")
