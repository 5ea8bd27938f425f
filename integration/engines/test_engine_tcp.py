"""An engine that is reached by TCP with certificates on both sides does for a node what one on a unix socket
does.
"""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.assertions import mentions
from testkit.certificates import Authority
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.netlab import Engine
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
IMAGE = "shoal-lab"
ITS_HOST = "10.95.0.1"
QUICK = ("--detach", "--no-resolve-image", "--stop-grace-period", "1s", "--restart-delay", "100ms")
FOR_EVER = ("sleep", "100000")


class Machines:
    """Two hosts; the first has an engine."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self._lab, self._folder = cluster.lab, folder
        self._certificates = folder / "certificates"
        self._certificates.mkdir()
        authority = Authority(self._certificates, ITS_HOST)
        authority.issue("server")
        authority.issue("cert")
        self.host = self._lab.host("one", f"{ITS_HOST}/24")
        self.engine: Engine = self.host.engine(folder / "engine")
        self.engine.import_image()
        self.restart_engine()

    def restart_engine(self) -> None:
        files = {"--tlscacert": "ca.pem", "--tlscert": "server.pem", "--tlskey": "server-key.pem"}
        named = (word for flag, file in files.items() for word in (flag, str(self._certificates / file)))
        self.engine.restart("-H", "tcp://0.0.0.0:2376", "--tlsverify", *named, "--live-restore")

    def daemon(self, name: str, address: str) -> Daemon:
        """One that works with the engine at this address, and is told of the certificates as docker's clients
        are.
        """
        host = self.host if name == "one" else self._lab.host(name, "10.95.0.2/24")
        daemon = Daemon(host, name, self._folder / name)
        with pytest.MonkeyPatch.context() as environment:
            environment.setenv("DOCKER_TLS_VERIFY", "1")
            environment.setenv("DOCKER_CERT_PATH", str(self._certificates))
            daemon.start("--engine", address, wait=False)
        daemon.wait_ready()
        daemon.enter("init", "--advertise-addr", daemon.address)
        wait_until(lambda: daemon.get("/nodes")[0]["Status"]["State"] == "ready", what="the node is ready")
        return daemon


@pytest.fixture(scope="module")
def machines() -> Iterator[Machines]:
    folder = Path(tempfile.mkdtemp(prefix="shoal-tcp-"))
    with Cluster(f"tcp{os.getpid()}", folder, network="10.95.0") as cluster:
        yield Machines(cluster, folder)
    shutil.rmtree(folder, ignore_errors=True)


def test_services_live_on_an_engine_of_this_host_as_on_any(machines: Machines) -> None:
    daemon = machines.daemon("one", "tcp://127.0.0.1:2376")
    try:
        daemon.docker("network", "create", "--driver", "overlay", "net")
        daemon.docker("secret", "create", "word", "-", stdin=b"hush")
        script = "echo hello; cat /run/secrets/word; echo; sleep 100000"
        given = ("--network", "net", "--secret", "word", "--publish", "8080:80")
        daemon.docker("service", "create", *QUICK, "--name", "web", *given, IMAGE, "sh", "-c", script)
        (task,) = daemon.wait_running("web", 1)
        container = task["Status"]["ContainerStatus"]["ContainerID"]
        wait_until(
            lambda: daemon.docker("service", "logs", "--raw", "web") == "hello\nhush",
            what="its output is read",
        )
        assert daemon.docker("exec", "-i", container, "cat", stdin=b"through") == "through"
        assert "Address" in daemon.docker("exec", container, "nslookup", "web")
        assert "tcp://127.0.0.1:2376: version" in doctor(daemon)

        machines.restart_engine()
        wait_until(lambda: daemon.docker("ps", "-q"), what="the engine is used again")
        machines.engine.docker("kill", container)
        with daemon.docker_in_background(
            "events", "--since", "5m", "--filter", f"container={container}", "--format", "{{.Action}}"
        ) as told:
            wait_until(lambda: "die" in told(), what="events are told")
        wait_until(lambda: daemon.wait_running("web", 1)[0]["ID"] != task["ID"], what="its end is noticed")
        daemon.docker("service", "rm", "web")
        wait_until(lambda: not machines.engine.docker("ps", "-aq"), what="its container is stopped and gone")
    finally:
        daemon.destroy()


def doctor(daemon: Daemon) -> str:
    """It is not told of the certificates: the daemon was."""
    try:
        return daemon.offline("doctor")
    except CommandFailed as unwell:
        return unwell.output


def test_an_engine_of_another_host_is_said_to_be_one(machines: Machines) -> None:
    daemon = machines.daemon("two", f"tcp://{ITS_HOST}:2376")
    try:
        assert mentions(daemon.log.read_text(), f"tcp://{ITS_HOST}:2376", "remote host")
        daemon.docker("service", "create", *QUICK, "--name", "plain", IMAGE, *FOR_EVER)
        daemon.wait_running("plain", 1)
        daemon.docker("service", "rm", "plain")
        wait_until(lambda: not machines.engine.docker("ps", "-aq"), what="its container is gone")
    finally:
        daemon.destroy()
