"""The README's path from a laptop to HTTPS survives a series of bad releases.

The laptop reaches the server only over SSH, and shares no files with it. The application is Flask on Gunicorn,
with PostgreSQL. Its Compose file has no health check, restart policy or update order.
"""

import json
import shutil
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from integration.apps.image_builder import build_images
from testkit.assertions import mentions
from testkit.commands import run
from testkit.laptop import Laptop, install_client
from testkit.netlab import Lab, engine_skip_reason
from testkit.pebble import pebble
from testkit.ssh_host import SshHost
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1800)]

SERVER, LAPTOP, HOSTNAME = "10.99.0.1", "10.99.0.9", "app.example.org"
SOURCE = Path(__file__).with_name("guestbook")
BAD_RELEASES = (
    # The file, its edit, and the cause that `up` must print.
    ("app.py", "import psycopg2", "import psycopg9", "No module named 'psycopg9'"),
    ("Dockerfile", '"gunicorn"', '"unicorn"', "executable file not found"),
    ("Dockerfile", "0.0.0.0:8000", "127.0.0.1:8000", "listening only on localhost"),
    ("compose.yaml", "postgres:secret@", "postgres:wrong@", "password authentication failed"),
    ("app.py", "app = Flask", "os.system('sleep 600'); app = Flask", "no process accepts connections"),
)


class Visitor:
    """Signs the guestbook over HTTPS, and records each response."""

    def __init__(self, laptop: Laptop, issuer: Path) -> None:
        self._host, self._tls = laptop.host, ssl.create_default_context(cafile=issuer)
        self.responses: list[dict] = []
        self.failures: list[str] = []

    def sign(self) -> dict:
        with closing(HTTPConnection(SERVER, 443, timeout=30)) as connection:
            with self._host.inside():
                connection.connect()
            connection.sock = self._tls.wrap_socket(connection.sock, server_hostname=HOSTNAME)
            connection.request("POST", "/", headers={"Host": HOSTNAME})
            response = connection.getresponse()
            if response.status != 200:
                raise ValueError(f"status {response.status}")
            return json.load(response)

    @contextmanager
    def keep_signing(self) -> Iterator[None]:
        def repeat() -> None:
            while not stop.wait(0.05):
                try:
                    self.responses.append(self.sign())
                except (OSError, ValueError, HTTPException) as error:
                    self.failures.append(repr(error))

        stop, thread = threading.Event(), threading.Thread(target=repeat)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def assert_served_by(self, version: str) -> None:
        start = len(self.responses) + 1  # one request may be in flight
        wait_until(lambda: self.failures or len(self.responses) > start + 10, what="ten more responses")
        assert self.failures == []
        assert {response["version"] for response in self.responses[start:]} == {version}


@pytest.fixture
def site(tmp_path: Path) -> Iterator[tuple[Laptop, Visitor]]:
    if reason := engine_skip_reason():
        pytest.skip(reason)
    venv, wheels = install_client(tmp_path)
    key = tmp_path / "key"
    run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)))
    with Lab("releases") as lab:
        shoal = Laptop(lab.host("laptop", f"{LAPTOP}/24"), tmp_path, venv, key)
        shoal.trust(SERVER, host_key=Path(f"{key}.pub").read_text())
        server = SshHost(lab.host("one", f"{SERVER}/24"), "one", tmp_path / "one", wheels=wheels, key=key)
        try:
            server.run(f"test ! -e {tmp_path / 'app'}")
            with pebble(shoal.host, [server.host], tmp_path / "ca") as ca:
                ca.point(HOSTNAME, SERVER)
                test_ca = ("--acme-server", ca.url, "--acme-root", str(ca.root))
                shoal("cluster", "create", f"root@{SERVER}", "--acme-email", "me@example.org", *test_ca)
                for name, archive in build_images(["python", "postgres"]).items():
                    shoal("tag", shoal("load", "-q", "-i", str(archive)).split()[-1], f"localhost/{name}")
                yield shoal, Visitor(shoal, ca.issuer())
        finally:
            server.power_off()


def write_release(directory: Path, version: str, name: str = "app.py", old: str = "", new: str = "") -> None:
    shutil.copytree(SOURCE, directory, dirs_exist_ok=True)
    for path, before, after in (
        (directory / "app.py", '"one"', f'"{version}"'),
        (directory / name, old, new),
    ):
        assert before in path.read_text()
        path.write_text(path.read_text().replace(before, after))


def test_bad_releases_lose_no_request_and_the_first_revision_is_restored(
    site: tuple[Laptop, Visitor],
) -> None:
    shoal, visitor = site
    project = shoal.directory / "app"
    write_release(project, "one")
    assert mentions(shoal("up", "-d"), "web", "start-first")
    wait_until(visitor.sign, what="the certificate is issued", every=1)

    with visitor.keep_signing():
        # After this release, no running container protects the first revision's image.
        write_release(project, "two")
        shoal("up", "-d")
        visitor.assert_served_by("two")
        for number, (*edit, cause) in enumerate(BAD_RELEASES):
            write_release(project, f"bad{number}", *edit)
            assert cause in shoal("up", status=2)
            visitor.assert_served_by("two")
        shoal("stack", "rollback", "--to", "1", "guestbook")
        visitor.assert_served_by("one")
        shoal("stack", "status", "guestbook")

    assert visitor.failures == []
    entries = [response["entries"] for response in visitor.responses]
    assert entries == list(range(entries[0], entries[0] + len(entries)))
    print(f"{len(entries)} requests succeeded")
