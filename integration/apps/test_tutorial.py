"""docs/tutorial.md works as written, and its application then survives a series of bad releases.

The laptop reaches the server only over SSH, and shares no files with it. The lab has no internet access, so
SUBSTITUTIONS replaces the addresses, the images and `pip install`. Pebble issues the certificate.
"""

import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from integration.apps.image_builder import build_images
from integration.storage.test_backup_repositories import RCLONE
from testkit.assertions import mentions
from testkit.commands import run
from testkit.laptop import Laptop, install_client
from testkit.netlab import Lab, terminate_process
from testkit.pebble import Pebble, pebble
from testkit.ssh_host import SshHost
from testkit.transcripts import Step, extract_page
from testkit.waits import scale_for_load, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1800)]

SERVER, LAPTOP, HOSTNAME = "10.99.0.1", "10.99.0.9", "app.example.org"
SUBSTITUTIONS = {
    "203.0.113.1": SERVER,
    "https://s3.example.org": f"http://{LAPTOP}:9000",
    "python:3.15": "localhost/python",
    "postgres:15": "localhost/postgres",
    "pip install flask gunicorn psycopg2-binary": "python -c 'import flask, gunicorn, psycopg2'",
}
BAD_RELEASES = (
    # The file, its edit, and the cause that `up` must print.
    ("app.py", "import psycopg2", "import psycopg9", "No module named 'psycopg9'"),
    ("Dockerfile", '"gunicorn"', '"unicorn"', "executable file not found"),
    ("Dockerfile", "0.0.0.0:8000", "127.0.0.1:8000", "listening only on localhost"),
    ("compose.yaml", "${DB_PASSWORD}@", "wrong@", "password authentication failed"),
    ("app.py", "app = Flask", "os.system('sleep 600'); app = Flask", "no process accepts connections"),
)


class Visitor:
    """Sends HTTPS requests and records the responses. POST signs the guestbook, and OPTIONS changes nothing."""

    def __init__(self, laptop: Laptop, issuer: Path) -> None:
        self._host, self._tls = laptop.host, ssl.create_default_context(cafile=issuer)
        self.responses: list[str] = []
        self._failures: list[str] = []

    def request(self, method: str) -> tuple[int, str]:
        with closing(HTTPConnection(SERVER, 443, timeout=30)) as connection:
            with self._host.inside():
                connection.connect()
            connection.sock = self._tls.wrap_socket(connection.sock, server_hostname=HOSTNAME)
            connection.request(method, "/", headers={"Host": HOSTNAME})
            response = connection.getresponse()
            return response.status, response.read().decode()

    @contextmanager
    def keep_requesting(self, method: str) -> Iterator[None]:
        """Fail if any request fails during the block."""

        def repeat() -> None:
            while not stop.wait(0.1):
                try:
                    status, text = self.request(method)
                    (self.responses if status == 200 else self._failures).append(text)
                except (OSError, HTTPException) as error:
                    self._failures.append(repr(error))

        self.responses.clear()
        stop, thread = threading.Event(), threading.Thread(target=repeat)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
        assert self._failures == []
        assert self.responses
        print(f"{len(self.responses)} {method} requests succeeded")

    def assert_greeting(self, greeting: str) -> None:
        start = len(self.responses) + 1  # one request may be in flight
        wait_until(lambda: self._failures or len(self.responses) > start + 10, what="ten more responses")
        assert self._failures == []
        assert {response.partition(",")[0] for response in self.responses[start:]} == {greeting}


@pytest.fixture
def site(tmp_path: Path) -> Iterator[tuple[Laptop, Pebble]]:
    venv, wheels = install_client(tmp_path)
    key = tmp_path / "key"
    run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)))
    with Lab("releases") as lab, ExitStack() as stack:
        shoal = Laptop(lab.host("laptop", f"{LAPTOP}/24"), tmp_path, venv, key)
        shoal.trust(SERVER, host_key=Path(f"{key}.pub").read_text())
        (tmp_path / "bin/shoal").symlink_to(venv / "bin/shoal")
        server = SshHost(lab.host("one", f"{SERVER}/24"), "one", tmp_path / "one", wheels=wheels, key=key)
        stack.callback(server.power_off)
        server.run(f"test ! -e {tmp_path / 'app'}")
        (tmp_path / "s3/backups").mkdir(parents=True)
        s3 = ("serve", "s3", "--addr", f"{LAPTOP}:9000", "--auth-key", "KEY,SECRET", str(tmp_path / "s3"))
        stack.callback(terminate_process, shoal.host.start(str(RCLONE), *s3, log=tmp_path / "s3.log"))
        ca = stack.enter_context(pebble(shoal.host, [server.host], tmp_path / "ca"))
        ca.point(HOSTNAME, SERVER)
        (tmp_path / ".curlrc").write_text(f"no-progress-meter\ncacert {ca.issuer()}\n")
        yield shoal, ca


def follow(laptop: Laptop, steps: list[Step]) -> str:
    """Run each command once, and return the output of the last."""
    for step in steps:
        output = laptop("-ec", step.command, program="/bin/sh", status=step.status)
        step.check_output(output)
    return output


def test_tutorial_and_bad_releases(site: tuple[Laptop, Pebble]) -> None:
    shoal, ca = site
    visitor = Visitor(shoal, ca.issuer())
    test_ca = {"me@example.org": f"me@example.org --acme-server {ca.url} --acme-root {ca.root}"}
    page = extract_page("tutorial.md", shoal.directory / "app", SUBSTITUTIONS | test_ca)

    follow(shoal, page.pop("Create a cluster"))
    for name, archive in build_images(["python", "postgres"]).items():
        shoal("tag", shoal("load", "-q", "-i", str(archive)).split()[-1], f"localhost/{name}")

    *deploy, sign, logs = page.pop("Deploy the application")
    assert mentions(follow(shoal, deploy), "web", "start-first")
    wait_until(lambda: visitor.request("OPTIONS"), what="the certificate is issued", every=1)
    follow(shoal, [sign, logs])

    start_time = (
        "project",
        "exec",
        "db",
        "psql",
        "-U",
        "postgres",
        "-c",
        "select pg_postmaster_start_time()",
    )
    before = shoal(*start_time)
    with visitor.keep_requesting("OPTIONS"):
        follow(shoal, page.pop("Release a new version"))
        follow(shoal, page.pop("Try a broken release"))
    assert shoal(*start_time) == before

    follow(shoal, page.pop("Back up and restore the database"))
    assert (shoal.directory / "guestbook.recovery").stat().st_size

    check_bad_releases(shoal, visitor)

    follow(shoal, page.pop("Clean up"))
    wait_until(lambda: not shoal("ps", "-q"), what="no containers remain")
    assert "guestbook" not in shoal("volume", "ls")
    assert any((shoal.directory / "s3/backups/snapshots").iterdir())
    assert not page


def check_bad_releases(shoal: Laptop, visitor: Visitor) -> None:
    """Five bad releases in a row lose no write, and the first revision can still be restored."""

    def edit(name: str, old: str, new: str) -> None:
        path = shoal.directory / "app" / name
        assert path.read_text().count(old) == 1
        path.write_text(path.read_text().replace(old, new))

    edit("app.py", "flsak", "flask")
    edit("app.py", "@app.post", 'psycopg2.connect(os.environ["DATABASE_URL"])\n@app.post')
    with visitor.keep_requesting("POST"):
        # After this release, no running container protects the first revision's image.
        shoal("up", "-d")
        visitor.assert_greeting("Welcome")
        deadline = min(scale_for_load(20), 60)  # two of the releases never exit
        edit("compose.yaml", "x-shoal:", f"x-shoal:\n      update_progress_deadline: {deadline:.0f}s")
        for number, (name, old, new, cause) in enumerate(BAD_RELEASES):
            edit("app.py", f"Bad{number - 1}" if number else "Welcome", f"Bad{number}")
            edit(name, old, new)
            assert cause in shoal("up", status=2)
            visitor.assert_greeting("Welcome")
            edit(name, new, old)
        shoal("rollback", "--to", "1")
        visitor.assert_greeting("Hello")
        shoal("stack", "status", "guestbook")
    visits = [int(response.split()[-1]) for response in visitor.responses]
    assert visits == list(range(visits[0], visits[0] + len(visits)))
