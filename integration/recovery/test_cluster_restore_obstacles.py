"""A cluster that was upgraded from 1.0.0 is restored onto another type of image store, past several obstacles.

The tests run in order, each on the previous result.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from integration.recovery.test_cluster_backups import attempt
from integration.storage.test_volume_full_disk import disk_of
from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.engine_choice import skip_without_dockerd
from testkit.git_server import Repository, serve_repository
from testkit.images import busybox_archive
from testkit.notification_sink import HTTP_PORT
from testkit.releases import (
    extract_release,
    run_own_client,
    upgrade_stopped,
)
from testkit.restic_repository import make_repository
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
IMAGE = "localhost/lab"
NEW_ENGINE = REPOSITORY / ".engines" / "28-containerd" / "bin"


def create_service(daemon, name, mount_options=""):
    mount = f"type=volume,source={name},target=/data{mount_options}"
    flags = ("-d", "--name", name, "--image-from", "nodes", "--stop-grace-period", "0s", "--mount", mount)
    run_own_client(daemon, "service", "create", *flags, IMAGE, "sleep", "inf")


def execute(daemon, service, script):
    daemon.wait_running(service, 1)
    return run_own_client(daemon, "exec", f"{service}.1", "sh", "-c", script)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    skip_without_dockerd()
    if not NEW_ENGINE.exists():
        pytest.skip("needs packaging/engines.sh 28-containerd")
    source = extract_release("1.0.0", tmp_path_factory.mktemp("old"))
    with (
        tempfile.TemporaryDirectory(prefix="cr-") as name,
        Cluster("crest", Path(name), source=source) as cluster,
    ):
        directory, outside = Path(name), cluster.client()
        old = cluster.bring_up(managers=1, workers=0, archive=busybox_archive(directory), image=IMAGE)
        new = cluster.add("new")
        new.source = REPOSITORY
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PATH", str(NEW_ENGINE), prepend=":")
            new.forks = False
            new.start()
        make_repository(directory / "repository", "night")
        (directory / "keys").write_text("RESTIC_PASSWORD=night\n")
        sink = (sys.executable, "-m", "testkit.notification_sink", outside.address, str(directory / "alerts"))
        outside.start(*sink, log=directory / "sink.log", env={**os.environ, "PYTHONPATH": str(REPOSITORY)})
        git, polls = Repository(directory), []
        with serve_repository(git, host=outside, on_request=polls.append):
            yield SimpleNamespace(
                old=old,
                new=new,
                outside=outside,
                git=git,
                polls=polls,
                directory=directory,
                repository=directory / "repository",
                restore=("cluster", "restore", directory / "recovery", "--advertise-addr", new.address),
            )


def test_volume_backup_of_the_first_release_is_restored_after_the_upgrade(site):
    old = site.old
    run_own_client(old, "secret", "create", "backup-keys", str(site.directory / "keys"))
    run_own_client(
        old, "swarm", "update", "--backup-repository", str(site.repository), "--backup-keys", "backup-keys"
    )
    create_service(old, "ledger", ",volume-label=io.shoal.sticky=true")
    execute(old, "ledger", "echo monday >/data/book; head -c 3m /dev/urandom >/data/bulk")
    run_own_client(old, "volume", "backup", "ledger")
    execute(old, "ledger", "echo tuesday >/data/book")
    upgrade_stopped(old)
    # Without later backups, the cluster restore also has to use this one.
    old.shoal("volume", "backup", "--schedule", "off", "ledger")
    old.shoal("volume", "restore", "--force", "ledger")
    assert execute(old, "ledger", "cat /data/book") == "monday"
    execute(old, "ledger", "echo wednesday >/data/book")
    old.shoal("service", "restore", "--yes", "ledger")
    assert execute(old, "ledger", "cat /data/book") == "monday"


def test_enable_lists_what_it_omits_and_retention_keeps_the_images(site):
    old = site.old
    create_service(old, "scratch")
    old.wait_running("scratch", 1)
    old.shoal("volume", "backup", "--schedule", "off", "scratch")
    site.git.push(
        "first", stack__yml=json.dumps({"services": {"idle": {"image": IMAGE, "deploy": {"replicas": 0}}}})
    )
    old.shoal("stack", "deploy", "--every", "10s", "--git", f"{site.git.url}#main:stack.yml", "synced")
    old.shoal("swarm", "update", "--autolock", "--notify", f"http://{site.outside.address}:{HTTP_PORT}")
    files = ("--credentials", site.directory / "keys", "--recovery-file", site.directory / "recovery")
    output = attempt(old, "cluster", "backup", "enable", site.repository, *files, "--keep", "1", status=0)
    assert mentions(output, "Not covered: ledger", "Not covered: scratch")
    attempt(old, "cluster", "backup", "run", status=0)
    assert len(old.shoal("cluster", "backup", "ls", "-q").split()) == 1
    attempt(old, "cluster", "backup", "verify", status=0)
    old.stop()
    site.polls.clear()
    (site.directory / "alerts").write_text("")


def test_locked_repository_can_be_read(site):
    check = ("restic", "-q", "-r", site.repository, "check")
    with subprocess.Popen(check, env={**os.environ, "RESTIC_PASSWORD": "night"}) as holder:
        wait_until(
            lambda: any((site.repository / "locks").glob("?" * 64)), what="restic holds the lock", every=0.005
        )
        holder.send_signal(signal.SIGSTOP)
        try:
            assert "ledger" in attempt(site.new, *site.restore, "--dry-run", status=0)
        finally:
            holder.send_signal(signal.SIGCONT)
    assert site.new.get("/info")["Swarm"]["LocalNodeState"] == "inactive"


def test_restore_continues_once_the_disk_is_large_enough(site):
    new = site.new
    subprocess.run(("mount", "-t", "tmpfs", "-o", "size=1m", "none", disk_of(new)), check=True)
    assert mentions(attempt(new, *site.restore, status=1), "not enough disk space", "ledger")
    assert not new.tasks("ledger")
    subprocess.run(("mount", "-o", "remount,size=20m", disk_of(new)), check=True)
    new.shoal("volume", "restore", "--force", "--node", "new", "ledger")
    assert mentions(attempt(new, *site.restore, status=2), "shoal volume forget scratch", "unlock-key")
    assert execute(new, "ledger", "cat /data/book") == "monday"
    assert "shoal-restored" in new.shoal("image", "ls"), "this engine gave the image another ID"
    assert new.shoal("swarm", "unlock-key", "-q").startswith("SWMKEY")
    new.shoal("volume", "forget", "scratch", stdin=b"y\n")
    assert execute(new, "scratch", "ls /data") == ""
    attempt(new, *site.restore, status=0)


def test_alerts_and_git_polls_start_with_the_activation(site):
    new, alerts = site.new, site.directory / "alerts"
    assert (site.polls, alerts.read_text()) == ([], "")
    new.shoal(
        "service",
        "create",
        "-d",
        "--name",
        "stuck",
        "--constraint",
        "node.labels.absent==true",
        "--no-resolve-image",
        IMAGE,
        "true",
    )
    attempt(new, "cluster", "activate", status=0)
    wait_until(
        lambda: site.polls and "stuck" in alerts.read_text(), what="a poll and an alert arrive", seconds=180
    )
