"""With only the recovery file, a new host serves what a lost cluster had backed up.

The tests run in order, each on the previous result. integration/apps/test_disaster_drill.py repeats this over
SSH, with S3 and real databases.
"""

import json
import re
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal_common.formats import age
from testkit.assertions import mentions
from testkit.cluster_rig import Cluster
from testkit.forked_cli import shoal
from testkit.images import busybox_archive
from testkit.restic_repository import flip_bytes, locate_content, make_repository, write_lock
from testkit.waits import engine_start_lock, wait_until

pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic (apt-get install restic)"),
]
PROJECT = """
name: shop
x-base: &base {build: ., stop_grace_period: 0s, restart: always}
services:
  web:
    <<: *base
    # Records what the first process saw, which proves that the data was there before it.
    command: [sh, -c, "cat /www/files/order >/www/at-start; cp /run/secrets/token /www; exec httpd -f -h /www"]
    ports: ["8080:80"]
    volumes: ["files:/www/files", "./static:/www/static:ro"]
    secrets: [token]
  db:
    <<: *base
    command: [httpd, -f, -h, /data]
    ports: ["8081:80"]
    volumes: ["db:/data"]
    x-shoal: {backup_cmd: cat /data/rows, restore_cmd: cat >/data/rows}
volumes: {files: {}, db: {}}
secrets: {token: {external: true}}
"""
TOKEN = "token-that-workers-must-not-read"


def attempt(daemon, *arguments, status):
    done = shoal("-H", daemon.url, *map(str, arguments), stdin=b"", timeout=300)
    output = (done.stdout + done.stderr).decode()
    print(f"$ shoal {' '.join(map(str, arguments))}\n{output}")
    assert done.returncode == status, output
    return " ".join(output.split())


def fetch(daemon, port, path):
    return daemon.host.run("curl", "-sSf", "-m", "10", f"http://{daemon.address}:{port}/{path}").strip()


def run_restic(site, *arguments):
    command = ("restic", "--no-cache", "--no-lock", "-r", site.repository, *arguments)
    environment = {"RESTIC_PASSWORD": "night", "PATH": "/usr/bin:/usr/local/bin"}
    return subprocess.run(command, env=environment, capture_output=True, check=True).stdout


def deploy(daemon, app, logo):
    (app / "static").mkdir(parents=True)
    (app / "static/logo").write_text(logo)
    (app / "compose.yaml").write_text(PROJECT)
    (app / "Dockerfile").write_text("FROM scratch\nADD root.tar /\nENV PATH=/bin\n")
    shutil.copy(busybox_archive(app.parent), app / "root.tar")
    daemon.shoal("project", "-f", str(app / "compose.yaml"), "up", "-d")


@contextmanager
def damaged_volume_data(site):
    """Corrupt the file in the last backup of shop_files."""
    path, offset = locate_content(site.repository, "night", b"tuesday\n")
    flip_bytes(path, offset)
    try:
        yield
    finally:
        flip_bytes(path, offset)


@contextmanager
def lock_of_lost_host(site):
    lock = write_lock(site.repository, site.master_key, is_exclusive=True)
    try:
        yield
    finally:
        lock.unlink()


@pytest.fixture(scope="module")
def site():
    with tempfile.TemporaryDirectory(prefix="cb-") as name, Cluster("cbak", Path(name)) as cluster:
        directory, old = Path(name), cluster.bring_up(managers=1, workers=0)
        app = directory / "app"
        old.shoal("secret", "create", "token", "-", stdin=TOKEN.encode())
        deploy(old, app, "logo")
        shutil.rmtree(app)
        old.shoal("exec", "shop_web.1", "sh", "-c", "echo monday >/www/files/order")
        old.shoal("exec", "shop_db.1", "sh", "-c", "echo the-first >/data/rows")
        master_key = make_repository(directory / "repository", "night")
        (directory / "keys").write_text("RESTIC_PASSWORD=night\n")
        with engine_start_lock():
            new = cluster.add("new").start()
        yield SimpleNamespace(
            cluster=cluster,
            old=old,
            new=new,
            directory=directory,
            repository=directory / "repository",
            master_key=master_key,
            file=directory / "shop.recovery",
        )


def test_enable_rejects_a_wrong_password_and_hides_the_state_from_workers(site):
    old, wrong = site.old, site.directory / "wrong"
    enable = ("cluster", "backup", "enable", site.repository, "--recovery-file", site.file, "--credentials")
    wrong.write_text("RESTIC_PASSWORD=day\n")
    assert "wrong repository password" in attempt(old, *enable, wrong, status=1)
    assert not site.file.exists()
    assert "2 volumes" in attempt(old, *enable, site.directory / "keys", status=0)
    assert site.file.stat().st_mode & 0o077 == 0
    written = site.file.read_bytes()
    attempt(old, *enable, wrong, status=1)
    assert site.file.read_bytes() == written

    (backup,) = old.shoal("cluster", "backup", "ls", "-q").split()
    (entry,) = json.loads(run_restic(site, "snapshots", "--json", backup))
    state = run_restic(site, "dump", backup, entry["paths"][0])
    assert state.startswith(age.MAGIC)
    assert TOKEN.encode() not in state
    key = json.loads(written)["Key"]
    assert key.encode() not in age.decrypt(state, age.parse_identities(key)), (
        "the cluster has no copy of the key"
    )
    assert "@" not in old.shoal("volume", "backups", "--all")
    images = [
        entry for entry in json.loads(run_restic(site, "snapshots", "--json")) if "@image-" in str(entry)
    ]
    assert len(images) == 2, "the build that both services share, and the directory"


def test_verification_finds_damaged_data(site):
    old = site.old
    old.shoal("exec", "shop_web.1", "sh", "-c", "echo tuesday >/www/files/order")
    attempt(old, "cluster", "backup", "run", status=0)
    with damaged_volume_data(site):
        report = attempt(old, "cluster", "backup", "verify", "--all", status=1)
        assert ("volume shop_files" in report, "volume shop_db" in report) == (True, False)
        assert "failed their verification" in attempt(old, "status", status=1)
        containers = list(old.task_containers())
        assert mentions(attempt(old, "service", "restore", "--yes", "shop_web", status=1), "damaged", "order")
        assert list(old.task_containers()) == containers
    with lock_of_lost_host(site):
        attempt(old, "service", "restore", "--yes", "shop_web", status=0)
        assert fetch(old, 8080, "at-start") == "tuesday"
    assert "last verification failed" in attempt(old, "cluster", "backup", "run", status=0)
    attempt(old, "cluster", "backup", "verify", status=0)
    status = attempt(old, "status", status=0)
    assert "Last complete cluster backup" in status
    assert "never" not in status
    metrics = old.host.run("curl", "-sSf", "--unix-socket", str(old.socket), "http://localhost/metrics")
    assert re.search(r"^shoal_cluster_backup_timestamp_seconds [1-9]", metrics, re.MULTILINE)
    assert re.search(r"^shoal_backup_verification_timestamp_seconds [1-9]", metrics, re.MULTILINE)
    assert "backed up" not in status


def test_dry_run_and_wrong_key_leave_the_host_unchanged(site):
    site.old.shoal("exec", "shop_db.1", "sh", "-c", "echo 2 >/data/rows")  # so small that it is suspect
    attempt(site.old, "cluster", "backup", "run", status=1)
    suspect = site.old.get("/shoal/volumes/shop_db/backup")["Backup"]["ID"]
    preview = attempt(site.old, "service", "restore", "--dry-run", "shop_db", status=0)
    assert mentions(preview, "shrank", f"shoal volume restore --backup {suspect} shop_db")
    other = site.directory / "other.recovery"
    other.write_text(json.dumps(json.loads(site.file.read_text()) | {"Key": age.generate_identity()}))
    assert "matches none" in attempt(site.new, "cluster", "restore", other, status=1)
    preview = attempt(site.new, "cluster", "restore", site.file, "--dry-run", status=0)
    assert mentions(preview, "shop_db", "shop_files", "shrank", "shoal volume restore --backup")
    assert site.new.get("/info")["Swarm"]["LocalNodeState"] == "inactive"
    assert "active cluster" in attempt(site.old, "cluster", "restore", site.file, status=1)
    assert fetch(site.old, 8080, "files/order") == "tuesday"


def test_restore_survives_a_killed_leader_and_starts_no_task_without_its_data(site):
    new, restore = site.new, ("cluster", "restore", site.file, "--advertise-addr", site.new.address)
    # The new provider happens to use the addresses of the old ingress network.
    ingress = site.old.get("/networks/ingress")["IPAM"]["Config"][0]
    new.host.run("ip", "address", "add", f"{ingress['Gateway']}/24", "dev", "eth0")
    site.cluster.daemons.pop("m1").destroy()
    site.backups = sorted((site.repository / "snapshots").iterdir())

    with damaged_volume_data(site):
        attempt(new, *restore, "--detach", status=0)
        wait_until(
            lambda: any(
                volume["State"] != "pending" for volume in new.get("/shoal/cluster/restore")["Volumes"]
            ),
            what="a volume restore has started",
        )
        new.kill()
        new.start()
        wait_until(lambda: new.get("/shoal/cluster/restore"), what="the manager is back")
        assert mentions(attempt(new, *restore, status=1), "shop_files", "damaged", "order")
        assert not any(volume.get("OldCopies") for volume in new.get("/shoal/volumes"))
    assert fetch(new, 8081, "rows") == "the-first"
    assert new.tasks("shop_web", "pending")
    assert not new.tasks("shop_web")
    attempt(new, "status", status=1)
    assert "shop_files" in attempt(new, "cluster", "activate", status=1)

    assert mentions(attempt(new, *restore, status=0), "shop_files restored", "ago")
    assert [fetch(new, 8080, path) for path in ("at-start", "static/logo", "token")] == [
        "tuesday",
        "logo",
        TOKEN,
    ]
    assert new.shoal("node", "ls", "--format", "{{.Hostname}}").split() == ["new"]
    assert new.get("/networks/ingress")["IPAM"]["Config"][0]["Subnet"] != ingress["Subnet"]


def test_skipped_backup_is_reported_until_its_command_restores_it(site):
    new = site.new
    report = attempt(new, "cluster", "restore", site.file, status=0)
    (backup,) = re.findall(r"`shoal volume restore --backup (\w+) shop_db`", report)
    assert mentions(attempt(new, "status", status=1), "shrank", f"volume restore --backup {backup} shop_db")
    assert backup in attempt(new, "service", "restore", "--dry-run", "shop_db", status=0), "it warns"
    source = new.get("/shoal/cluster/restore")["SourceClusterID"]
    preview = attempt(
        new, "service", "restore", "--dry-run", "--latest", "--swarm", source, "shop_db", status=0
    )
    assert backup in preview
    assert backup in new.shoal("volume", "backups", "-q", "shop_db"), "it lists its predecessor's backups"
    assert "skipped" not in preview, "the command for a service with several replicas selects it"
    attempt(new, "volume", "restore", "--force", "--backup", backup, "shop_db", status=0)
    assert fetch(new, 8081, "rows") == "2"
    assert backup not in attempt(new, "cluster", "restore", site.file, status=0)


def test_restored_cluster_writes_to_the_repository_only_after_activation(site):
    new = site.new
    assert [problem["Code"] for problem in new.get("/shoal/status")["Troubles"]] == ["cluster_inactive"]
    attempt(new, "volume", "backup", "shop_files", status=1)
    attempt(new, "cluster", "backup", "run", status=1)
    assert sorted((site.repository / "snapshots").iterdir()) == site.backups

    attempt(new, "cluster", "activate", status=0)
    wait_until(lambda: new.get("/shoal/cluster/backup")["BackedUpAt"], what="the new cluster is backed up")
    attempt(new, "status", status=0)
    listed = new.shoal(
        "cluster", "backup", "ls", "--recovery-file", str(site.file), "--format", "{{.ClusterID}}"
    )
    assert listed.split()[0] == new.get("/swarm")["ID"]
    assert all(path.exists() for path in site.backups)
    attempt(new, "cluster", "backup", "disable", status=0)
    assert "not enabled" in attempt(new, "cluster", "backup", "status", status=0)


def test_restored_project_is_deployed_from_a_new_checkout_and_rolled_back(site):
    new = site.new
    deploy(new, site.directory / "checkout", "new logo")
    assert [fetch(new, 8080, path) for path in ("files/order", "static/logo")] == ["tuesday", "new logo"]
    attempt(new, "stack", "rollback", "shop", status=0)
    assert [fetch(new, 8080, path) for path in ("files/order", "static/logo")] == ["tuesday", "logo"]
