"""The drill of docs/guides/disaster-recovery.md: lose all hosts and the project, and keep only the recovery file.

A laptop reaches the servers over SSH, and the backups are on an S3 server. The tests run in order, each on
the previous result.
"""

import json
import os
import shutil
import signal
from pathlib import Path

import pytest

from integration.apps.examples import POSTGRES
from integration.apps.image_builder import build_images, read_tagged_name
from integration.storage.test_backup_repositories import RCLONE
from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY
from testkit.commands import run
from testkit.laptop import Laptop, install_client
from testkit.netlab import Lab, terminate_process
from testkit.pebble import pebble
from testkit.registry import REGISTRY, push, serve_registry
from testkit.ssh_host import SshHost
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(2400)]

OLD, NEW, SINGLE = ("old1", "old2", "old3"), ("new1", "new2", "new3"), "single"
LAPTOP, S3, HOSTNAME = "10.99.0.100", "10.99.0.101", "shop.example.org"
RECOVERY_FILE = "../shop.recovery"
KEEP_WRITING = """export PGPASSWORD=$(cat /run/secrets/db-password)
while sleep 1; do
    psql -h db-primary -c "insert into ticks select count(*) + 1 from ticks" \
        -c "select pg_logical_emit_message(true, '', repeat('x', 1100000))"
done >/dev/null"""
"""Each round writes more WAL than a replica may lack in an election, so no two backups are compatible."""
SHOP = {
    "compose.yaml": f"""
name: shop
services:
  web:
    build: .
    restart: always
    volumes: ["uploads:/uploads", "./static:/app/static:ro"]
    depends_on: {{db: {{condition: service_healthy}}}}
    x-shoal: {{web: [{HOSTNAME}=8000]}}
  db:
    image: {REGISTRY}/mariadb:10.11  # keeps its data in an anonymous volume
    restart: always
    environment: {{MARIADB_ROOT_PASSWORD: root, MARIADB_DATABASE: shop, MARIADB_USER: shop, MARIADB_PASSWORD: secret}}
    healthcheck: {{test: [CMD, mariadb, -hdb, -ushop, -psecret, -e, select 1], interval: 3s, retries: 100}}
volumes:
  uploads:
""",
    "Dockerfile": f"""
FROM {REGISTRY}/python:3.11
WORKDIR /app
COPY app.py .
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "app:app"]
""",
    "app.py": """
from pathlib import Path
from flask import Flask, request
app = Flask(__name__)

@app.put("/<name>")
def upload(name):
    return str(Path("/uploads", name).write_bytes(request.get_data()))

@app.get("/")
def list_uploads():
    return {path.name: path.read_text() for path in Path("/uploads").iterdir()}
""",
    "static/logo.txt": "logo",
}


class Site:
    def __init__(self, lab: Lab, directory: Path) -> None:
        self.directory, self._key = directory, directory / "key"
        venv, self._wheels = install_client(directory)
        run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self._key)))
        self.shoal = Laptop(lab.host("laptop", f"{LAPTOP}/24"), directory, venv, self._key)
        self.hosts = {
            name: lab.host(name, f"10.99.0.{number}/24")
            for number, name in enumerate((*OLD, *NEW, SINGLE), 1)
        }
        self.servers: dict[str, SshHost] = {}
        self.written: list[str] = []
        self.issuer = ""
        self.ticks = 0

    def rent(self, *names: str) -> list[str]:
        """Boot empty servers that trust the test registry, and return their SSH destinations."""
        (authority,) = Path(os.environ["SSL_CERT_DIR"].partition(":")[0]).iterdir()
        for name in names:
            server = SshHost(
                self.hosts[name], name, self.directory / name, wheels=self._wheels, key=self._key
            )
            self.servers[name] = server
            server.run(f"cat >/etc/ssl/certs/{authority.name}", authority.read_bytes())
            self.shoal.trust(server.address, host_key=Path(f"{self._key}.pub").read_text())
        return [f"root@{self.hosts[name].address}" for name in names]

    def destroy_servers(self) -> None:
        while self.servers:
            name, server = self.servers.popitem()
            (self.directory / f"{name}.log").write_text(server.run("cat /var/log/shoald.log || true"))
            server.power_off()
            server.host.run("ip", "link", "set", "eth0", "down")
            shutil.rmtree(self.directory / name, ignore_errors=True)

    def lose_everything(self) -> None:
        self.destroy_servers()
        for name in ("app", "docker"):  # the checkout and the client's configuration
            shutil.rmtree(self.directory / name)
        (self.directory / "app").mkdir()

    def request(self, path: str, *options: str) -> str:
        address = next(iter(self.servers.values())).address
        return self.shoal.fetch(
            "--cacert", self.issuer, "--connect-to", f"::{address}:", *options, f"https://{HOSTNAME}/{path}"
        )

    def query_mariadb(self, sql: str) -> list[str]:
        return self.shoal(
            "exec", "shop_db.1", "mariadb", "-hdb", "-ushop", "-psecret", "-Ne", sql, "shop"
        ).split()

    def query_postgres(self, sql: str, host: str = "db-primary") -> list[str]:
        script = (
            f'PGPASSWORD=$(cat /run/secrets/db-password) timeout 60 psql -h {host} -U postgres -qAtc "$0"'
        )
        return self.shoal("exec", "postgres_db.1", "sh", "-c", script, sql).split()

    def count_ticks(self) -> int:
        count, last = self.query_postgres("select count(*) || ' ' || coalesce(max(number), 0) from ticks")
        assert count == last, "rows are missing"
        return int(count)

    def write(self, key: str, *, postgres: bool = True) -> None:
        self.request(key, "-X", "PUT", "-d", f"content of {key}")
        for query in (self.query_mariadb, self.query_postgres)[: 1 + postgres]:
            query(f"create table if not exists orders (name text); insert into orders values ('{key}')")
        self.written.append(key)

    def check_data(self, *, postgres: bool = True) -> None:
        assert json.loads(self.request("")) == {key: f"content of {key}" for key in self.written}
        assert self.request("static/logo.txt") == "logo"
        for query in (self.query_mariadb, self.query_postgres)[: 1 + postgres]:
            assert sorted(query("select name from orders")) == sorted(self.written)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("drill")
    with Lab("drill") as lab:
        made = Site(lab, directory)
        (directory / "s3" / "backups").mkdir(parents=True)
        s3 = lab.host("s3", f"{S3}/24").start(
            *(
                str(RCLONE),
                "serve",
                "s3",
                "--addr",
                f"{S3}:9000",
                "--auth-key",
                "ann,hidden",
                str(directory / "s3"),
            ),
            log=directory / "s3.log",
            env={"PATH": os.environ["PATH"], "HOME": str(directory)},
        )
        try:
            with serve_registry(list(lab.hosts.values()), directory / "registry"):
                for name, archive in build_images(["python", "mariadb", *POSTGRES.images.values()]).items():
                    push(made.shoal.host, archive, read_tagged_name(name))
                yield made
        finally:
            made.destroy_servers()
            terminate_process(s3)


def test_three_nodes_are_backed_up_to_s3(site):
    shoal, app = site.shoal, site.directory / "app"
    first, *others = site.rent(*OLD)
    (app / "static").mkdir()
    for name, content in SHOP.items():
        (app / name).write_text(content)
    # The CA is gone after this block, so later clusters can only have the certificate from the backup.
    with pebble(shoal.host, [site.hosts[name] for name in OLD], site.directory / "ca") as ca:
        ca.point(HOSTNAME, site.hosts[OLD[0]].address)
        site.issuer = str(ca.issuer())
        shoal(
            "cluster",
            "create",
            first,
            "--acme-email",
            "me@example.org",
            "--acme-server",
            ca.url,
            "--acme-root",
            str(ca.root),
        )
        for destination in others:
            shoal("node", "add", "--manager", destination)
        shoal("up", "-d")
        wait_until(lambda: site.request("static/logo.txt"), what="the certificate is issued", every=1)

    (app / "s3.env").write_text("AWS_ACCESS_KEY_ID=ann\nAWS_SECRET_ACCESS_KEY=hidden\n")
    shoal(
        "cluster",
        "backup",
        "enable",
        f"s3:http://{S3}:9000/backups/shop",
        "--credentials",
        "s3.env",
        "--recovery-file",
        RECOVERY_FILE,
    )

    # These volumes, images and secrets did not exist when the backups were enabled.
    shutil.copytree(REPOSITORY / "stack_specs" / "examples", app / "examples")
    for name in POSTGRES.secrets:
        (app / name).write_text(os.urandom(16).hex())
        shoal("secret", "create", name, name)
    bases = {
        service: {"build": {"args": {"BASE": f"{REGISTRY}/{read_tagged_name(image)}"}}}
        for service, image in POSTGRES.images.items()
    }
    (app / "bases.yaml").write_text(json.dumps({"services": bases}))
    shoal("project", "-f", "examples/postgres/compose.yaml", "-f", "bases.yaml", "up", "-d")
    site.write("monday")
    site.write("tuesday")
    site.query_postgres("create table ticks (number int)")
    shoal("exec", "-d", "postgres_db.1", "sh", "-c", KEEP_WRITING)
    site.ticks = wait_until(site.count_ticks, what="PostgreSQL is being written to")
    shoal("cluster", "backup", "run")
    ticks = site.count_ticks()
    wait_until(lambda: site.count_ticks() > ticks, what="the writes have outlasted the backup")
    shoal("cluster", "backup", "verify")
    site.check_data()


def test_three_new_hosts_serve_everything_although_the_client_and_the_leader_are_killed(site):
    site.lose_everything()
    shoal, restore = site.shoal, ("cluster", "create", *site.rent(*NEW), "--restore", RECOVERY_FILE)
    assert "no changes" in shoal(*restore, "--dry-run")
    with shoal.start(*restore) as client:
        for line in client.stdout:
            print(line, end="", flush=True)
            if line.startswith("restored "):
                os.killpg(client.pid, signal.SIGKILL)
    assert client.returncode == -signal.SIGKILL
    first = site.servers[NEW[0]]
    leader = first.run("shoal node ls --format '{{.Hostname}} {{.ManagerStatus}}' | grep Leader").split()[0]
    assert "cluster_restore_unfinished" in first.run("shoal status --format json || true")
    site.servers[leader].run("kill -KILL $(cat /run/unit.pid); systemctl restart shoald")
    wait_until(lambda: first.run("shoal node ls -q || true"), what="the cluster has a leader", every=1)

    report = shoal(*restore)
    assert mentions(report, "postgres_data.3", "restored", "ago")
    assert mentions(report, HOSTNAME, first.address)
    site.check_data()
    assert site.count_ticks() >= site.ticks
    site.write("wednesday")
    site.check_data()
    nodes = shoal("service", "ps", "-f", "desired-state=running", "--format", "{{.Node}}", "postgres_db")
    assert sorted(nodes.split()) == [*NEW]


def test_a_single_host_serves_what_the_restored_cluster_backed_up(site):
    shoal = site.shoal
    shoal("project", "-p", "postgres", "down", "--yes")
    shoal("cluster", "activate")
    shoal("cluster", "backup", "run")
    site.lose_everything()
    shoal("cluster", "create", *site.rent(SINGLE), "--restore", RECOVERY_FILE)
    site.check_data(postgres=False)
    site.write("thursday", postgres=False)
    site.check_data(postgres=False)
    shoal("cluster", "activate")
    shoal("status")
