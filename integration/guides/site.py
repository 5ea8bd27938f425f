"""What a reader of the guides has: a laptop, rented servers, a domain, a CA, a registry and an S3 bucket.

The laptop shares no files with the servers, and nothing in the lab has a route out of it.
"""

import json
import os
import signal
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import yaml

from integration.apps.examples import POSTGRES
from integration.apps.image_builder import build_images, read_tagged_name
from integration.storage.test_backup_repositories import RCLONE
from testkit.cloud_lab import Cloud
from testkit.cluster_rig import REPOSITORY
from testkit.commands import CommandFailed
from testkit.guides import Block, find_block, substitute
from testkit.images import saved_image
from testkit.netlab import Lab
from testkit.pebble import Pebble
from testkit.registry import REGISTRY, push, serve_registry
from testkit.restic_repository import make_repository
from testkit.servers.powerdns import ZONE, PowerDns
from testkit.waits import wait_until

OLD, NEW, SPARE = ("m1", "m2", "m3"), ("new1", "new2", "new3"), "spare"
PROVIDER = "203.0.113.101"
"""The host of DNS, the CA, S3 and the other third parties."""
PLACEHOLDERS = {
    "registry.example.org": REGISTRY,
    "postgres:17": f"{REGISTRY}/{read_tagged_name('postgres')}",
    "IMAGE": f"{REGISTRY}/hello:1.0.0",
    "nginx": f"{REGISTRY}/hello:1.0.0",
    "https://s3.example.org": f"http://{PROVIDER}:9000",
    "PASSWORD=...": "PASSWORD=night",
    "KEY_ID=...": "KEY_ID=ann",
    "ACCESS_KEY=...": "ACCESS_KEY=hidden",
}
_HELLO = """
trap exit TERM; mkdir /tmp/app; cd /tmp
echo hello | tee app/health app/api; echo $0 >app/version; echo 80 >port
httpd -p 80; httpd -fp 3000 -h app & wait
"""
"""Only port 80 serves /port, so a route to it can be told from the wildcard's route to port 3000."""


def _fill_in(text: str) -> str:
    for placeholder, value in PLACEHOLDERS.items():
        text = text.replace(placeholder, value)
    return text


def _merge(base: object, addition: object) -> object:
    if isinstance(base, dict) and isinstance(addition, dict):
        return base | {key: _merge(base.get(key), value) for key, value in addition.items()}
    return addition


class Site:
    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.directory, self.stack = directory, stack
        lab = stack.enter_context(Lab("guides"))
        self.cloud = Cloud(lab, directory)
        stack.callback(self.cloud.destroy_servers)
        self.laptop, self.servers = self.cloud.shoal, self.cloud.servers
        for program in (self.laptop.venv / "bin/shoal", REPOSITORY / ".engines/sops/bin/sops"):
            (directory / "bin" / program.name).symlink_to(program)
        (authority,) = Path(os.environ["SSL_CERT_DIR"].partition(":")[0]).iterdir()
        for name in (*OLD, *NEW, SPARE):
            self.cloud.rent(name).run(f"cat >/etc/ssl/certs/{authority.name}", authority.read_bytes())
        self.provider = lab.host("provider", f"{PROVIDER}/24")
        self._start_third_parties()

        self.nodes = [OLD[0]]
        """The servers that must serve every hostname."""
        self.promises: dict[str, Callable[[], object]] = {}
        self.followed: set[Block] = set()
        self.version = "1"
        self.orders: list[str] = []

    def _start_third_parties(self) -> None:
        directory, hosts = self.directory, [self.laptop.host, *(one.host for one in self.servers.values())]
        (directory / "dns").mkdir()
        self.dns = PowerDns(self.provider, hosts, directory / "dns")
        self.ca = Pebble(self.provider, (), directory / "ca")
        self.ca.start()
        self.tls = ssl.create_default_context(cafile=self.ca.issuer())
        make_repository(directory / "s3/backups/shop", "night")
        self.provider.start(
            *(
                str(RCLONE),
                "serve",
                "s3",
                f"--addr={PROVIDER}:9000",
                "--auth-key=ann,hidden",
                f"{directory}/s3",
            ),
            log=directory / "s3.log",
            env={"PATH": os.environ["PATH"], "HOME": str(directory)},
        )
        self.stack.enter_context(serve_registry(hosts, directory / "registry"))
        for name, archive in build_images(
            ["python", "postgres", "mariadb", *POSTGRES.images.values()]
        ).items():
            push(self.laptop.host, archive, read_tagged_name(name))
        self.push_hello("1.0.0")

    def push_hello(self, tag: str) -> None:
        hello = saved_image(
            self.directory, "localhost/hello", {"Env": ["PATH=/bin"], "Cmd": ["sh", "-c", _HELLO, tag]}
        )
        push(self.laptop.host, hello, f"hello:{tag}")

    # -- the laptop ------------------------------------------------------------------------------------------
    def read(self, page: str, excerpt: str, values: Mapping[str, str] = {}) -> str:
        """Return a block, with the reader's own values in place of the page's examples."""
        block = find_block(page, excerpt)
        self.followed.add(block)
        return _fill_in(substitute(block.code, values))

    def follow(self, page: str, excerpt: str, values: Mapping[str, str] = {}, **options) -> str:
        return self.shell(self.read(page, excerpt, values), **options)

    @contextmanager
    def start(self, script: str, *, cwd: str = "shop", **variables: str) -> Iterator[subprocess.Popen[str]]:
        """Run a script in a directory of the laptop. On exit, press Ctrl+C."""
        print(f"$ {script.strip()}", flush=True)
        (self.directory / "app" / cwd).mkdir(parents=True, exist_ok=True)
        assignments = (f"{name}={value}" for name, value in variables.items())
        with self.laptop.start(
            "-C", cwd, *assignments, "sh", "-ec", script, program="/usr/bin/env"
        ) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    with suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGINT)

    def shell(self, script: str, *, status: int = 0, **options: str) -> str:
        output = ""
        with self.start(script, **options) as process:
            for line in process.stdout:
                print(line, end="", flush=True)
                output += line
            if process.wait() != status:
                raise CommandFailed([script], process.returncode, output)
        return output.strip()

    def write(self, name: str, text: str) -> None:
        path = self.directory / "app" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(_fill_in(text))

    def check_out(self, project: str) -> None:
        here = Path(__file__).parent
        for path in (here / project).rglob("*"):
            if path.is_file() and path.suffix != ".pyc":
                self.write(str(path.relative_to(here)), path.read_text())

    def edit(self, name: str, old: str, new: str) -> None:
        text = (self.directory / "app" / name).read_text()
        assert old in text, text
        self.write(name, text.replace(old, new))

    def add_to_project(self, addition: str, project: str = "shop") -> None:
        path = self.directory / "app" / project / "compose.yaml"
        path.write_text(yaml.safe_dump(_merge(yaml.safe_load(path.read_text()), yaml.safe_load(addition))))

    # -- the visitors ----------------------------------------------------------------------------------------
    def point(self, *names: str) -> None:
        for name in names:
            self.dns.put(f"{name}.{ZONE}", "A", self.servers[self.nodes[0]].address, ttl=5)

    def request(
        self, name: str, path: str = "/health", method: str = "GET", *, address: str = "", status: int = 200
    ) -> str:
        """Send a request over HTTPS. Return the response's body, or the target of a redirect."""
        hostname, address = f"{name}.{ZONE}", address or self.servers[self.nodes[0]].address
        with closing(HTTPConnection(address, 443, timeout=30)) as connection:
            with self.laptop.host.inside():
                connection.connect()
            connection.sock = self.tls.wrap_socket(connection.sock, server_hostname=hostname)
            connection.request(method, path, headers={"Host": hostname, "Accept": "text/html"})
            with connection.getresponse() as response:
                if response.status != status:
                    raise ValueError(f"{hostname}{path} at {address}: status {response.status}")
                return response.getheader("Location") or response.read().decode().strip()

    def serves(self, name: str, text: str, path: str = "/health") -> bool:
        return all(
            self.request(name, path, address=self.servers[node].address) == text for node in self.nodes
        )

    def place_order(self, address: str = "") -> None:
        name = os.urandom(4).hex()
        self.request("shop", f"/orders/{name}", "POST", address=address)
        self.orders.append(name)

    def has_all_orders(self) -> bool:
        return sorted(json.loads(self.request("shop", "/orders"))) == sorted(self.orders)

    @contextmanager
    def losing_no_request(self, visit: Callable[..., object]) -> Iterator[None]:
        """Keep calling `visit` with each `address` that DNS returns for the shop."""

        def repeat() -> None:
            while not stop.is_set():
                for address in self.dns.resolve(f"shop.{ZONE}"):
                    try:
                        responses.append(visit(address=address))
                    except (OSError, ValueError, HTTPException) as error:
                        print(f"A request to {address} failed: {error!r}", flush=True)
                        failures.append(error)
                    stop.wait(0.2)

        responses, failures, stop, thread = [], [], threading.Event(), threading.Thread(target=repeat)
        thread.start()
        try:
            yield
            assert thread.is_alive()
        finally:
            stop.set()
            thread.join()
        print(f"{len(responses)} requests succeeded")
        assert responses
        assert failures == []

    def promise(self, what: str, holds: Callable[[], object]) -> None:
        """Wait for an outcome, which must then hold after every later step."""
        wait_until(holds, what=what, every=1)
        self.promises[what] = holds

    def check_promises(self) -> None:
        for what, holds in self.promises.items():
            assert holds(), f"no longer true: {what}"

    def wait_for_promises(self) -> None:
        for what, holds in self.promises.items():
            wait_until(holds, what=what, every=1)
