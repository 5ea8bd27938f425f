"""No DNS lookup of a task is lost while an upgrade, or the return from a failed one, replaces the DNS server."""

import shutil
import socket
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import dns.message
import pytest

from integration.faults.rig import IMAGE, create
from shoal_common.kernel.netns import enter_netns, get_netns_path
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.releases import (
    PREVIOUS_RELEASE,
    extract_release,
)
from testkit.waits import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.root, pytest.mark.engine]
UPSTREAM_DELAY, STUB_TIMEOUT = 0.3, 5.0


@contextmanager
def running_thread(step) -> Iterator[None]:
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.is_set():
            with suppress(TimeoutError):
                step()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


@contextmanager
def slow_upstream(daemon: Daemon) -> Iterator[None]:
    """Answer every query after a delay, so that the node's DNS server always has pending queries."""
    with daemon.host.inside(), socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind((daemon.address, 53))
        sock.settimeout(0.1)

        def answer() -> None:
            packet, client = sock.recvfrom(512)
            response = dns.message.make_response(dns.message.from_wire(packet)).to_wire()
            threading.Timer(UPSTREAM_DELAY, sock.sendto, (response, client)).start()

        with running_thread(answer):
            yield
            time.sleep(UPSTREAM_DELAY)


class Lookups:
    """Sends queries for a service and for external names from a task's sandbox, and never repeats one."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self.pending: dict[socket.socket, tuple[str, float]] = {}
        self.waits: list[tuple[str, float]] = []
        self.failures: list[str] = []

    def send(self) -> None:
        for name in ("client", f"name{time.monotonic_ns()}.example.test"):
            with enter_netns(get_netns_path(self._pid)):
                sock = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            sock.connect(("127.0.0.11", 53))
            sock.send(dns.message.make_query(name, "A").to_wire())
            self.pending[sock] = name, time.monotonic()
        time.sleep(0.05)
        self.collect()

    def collect(self) -> bool:
        """Record the results that have arrived. Return True if no query is pending."""
        for sock, (name, sent_at) in list(self.pending.items()):
            wait = time.monotonic() - sent_at
            try:
                response = dns.message.from_wire(sock.recv(512))
                if response.rcode() or (name == "client" and not response.answer):
                    self.failures.append(f"{name}: no address, code {response.rcode()}")
                self.waits.append((name, wait))
            except BlockingIOError:
                if wait < STUB_TIMEOUT:
                    continue
                self.failures.append(f"{name}: timed out")
            except OSError as error:
                self.failures.append(f"{name}: {error}")
            del self.pending[sock]
            sock.close()
        return not self.pending


def find_dns_servers(daemon: Daemon) -> set[int]:
    pids = set()
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            command = path.read_bytes()
            if b"data_plane.dns" in command and f"{daemon.folder}/".encode() in command:
                pids.add(int(path.parent.name))
    return pids


@pytest.fixture
def cluster(archive):
    """A manager and a worker that run the last release."""
    directory = Path(tempfile.mkdtemp(prefix="shoal-upgrade-dns-"))
    with Cluster("upgrade-dns", directory, network="10.91.7") as cluster:
        release = extract_release(PREVIOUS_RELEASE, directory / "release")
        manager, worker = cluster.add("m1"), cluster.add("w1")
        manager.source = worker.source = release
        manager.start().enter_by_api("init", AdvertiseAddr=manager.address)
        manager.set_heartbeat("30s")
        worker.start().import_image(IMAGE, archive, "ENV PATH=/bin")
        cluster.join(worker, manager, "worker")
        yield cluster
    shutil.rmtree(directory, ignore_errors=True)


def test_no_lookup_is_lost_in_an_upgrade_or_in_the_return_from_it(cluster):
    manager, worker = cluster.daemons.values()
    manager.docker("network", "create", "-d", "overlay", "app")
    create(
        manager, "client", "--network", "app", "--dns", manager.address, "--constraint", "node.role==worker"
    )
    manager.wait_running("client", 1)
    pid = int(worker.engine("inspect", "-f", "{{.State.Pid}}", worker.engine("ps", "-q")))
    failures = {}
    with slow_upstream(manager):
        for step, source in (("upgrade", REPOSITORY), ("return", worker.source)):
            lookups, previous = Lookups(pid), find_dns_servers(worker)
            with running_thread(lookups.send):
                worker.stop()
                worker.source = source
                worker.start()
                wait_until(
                    lambda previous=previous: len(pids := find_dns_servers(worker)) == 1 and pids != previous,
                    what="only the new DNS server is running",
                )
                enough = len(lookups.waits) + 40
                wait_until(lambda: len(lookups.waits) > enough, what="it answers")  # noqa: B023
            wait_until(lookups.collect, what="every lookup has a result")
            longest = max(wait for name, wait in lookups.waits if name == "client")
            print(
                f"{step}: {len(lookups.waits)} answers, longest wait for the service's name {longest:.2f} s"
            )
            failures[step] = lookups.failures
    assert failures == {"upgrade": [], "return": []}
