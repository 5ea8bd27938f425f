"""Whatever a service writes comes back after the loss of all hosts, or is listed with advice that works.

Each host has its own `srv` directory. The tests run in order, each on the previous result.
"""

import json
import re
import shlex
import shutil
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from integration.recovery.test_cluster_backups import attempt
from integration.recovery.test_cluster_restore_obstacles import create_service, execute
from integration.storage.test_volume_full_disk import disk_of
from testkit import node_disk
from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import run
from testkit.engine_choice import skip_without_dockerd
from testkit.images import busybox_archive
from testkit.releases import (
    extract_release,
    run_own_client,
)
from testkit.restic_repository import make_repository
from testkit.waits import engine_start_lock, wait_until

pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.soak,
    pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic (apt-get install restic)"),
]
IMAGE, IMAGE_WITH_VOLUME = "localhost/lab", "localhost/lab-with-volume"
BASE = {"image": IMAGE, "command": ["sleep", "inf"], "stop_grace_period": "0s"}
COLUMNS = ("--format", "{{.ID}} {{.CreatedAt}} {{.ClusterID}}")
ON_MANAGER = {"placement": {"constraints": ["node.role==manager"]}}
STACK = {
    "services": {
        "ledger": {
            **BASE,
            "command": ["sh", "-c", "date >>/out/ledger; echo lines=$$(wc -l </out/ledger)"],
            "volumes": ["ledger:/out"],
            "deploy": {"mode": "replicated-job", **ON_MANAGER},
        },
        "idle": {**BASE, "volumes": ["idle:/data"]},
        "queue": {**BASE, "image": IMAGE_WITH_VOLUME},
        "agent": {**BASE, "volumes": ["agent:/data"], "deploy": {"mode": "global", **ON_MANAGER}},
    },
    "volumes": {"ledger": {}, "idle": {}, "agent": {}},
}


def run_on_host(daemon, *arguments):
    """Run the CLI where it sees the host's own `srv` directory."""
    shoal = ("env", f"PYTHONPATH={REPOSITORY}", sys.executable, "-m", "shoal.cli.main", "-H", daemon.url)
    return run(node_disk.inside(daemon.process.pid, *shoal, *arguments))


def follow(daemon, text, start, *, status=0, **placeholders):
    """Run the first command in the text that starts with these words."""
    words = shlex.split(re.search(rf"`shoal ({start}[^`]*)`", text)[1])
    return attempt(daemon, *(placeholders.get(word, word) for word in words), status=status)


def find_note(daemon, code):
    return next((note for note in daemon.get("/shoal/status")["Notes"] if note["Code"] == code), None)


@pytest.fixture(scope="module")
def site():
    skip_without_dockerd()
    with tempfile.TemporaryDirectory(prefix="cc-") as name:
        directory = Path(name)
        srv, disks, archive = directory / "srv", directory / "disks", busybox_archive(directory)
        with Cluster("ccov", directory, program=node_disk.program(srv, disks)) as cluster:
            old, new = cluster.bring_up(managers=1, workers=0), cluster.add("new")
            with engine_start_lock():
                new.start()
            for daemon in (old, new):
                daemon.import_image(IMAGE, archive, "ENV PATH=/bin")
                daemon.import_image(IMAGE_WITH_VOLUME, archive, "ENV PATH=/bin", "VOLUME /spool")
            make_repository(directory / "repository", "night")
            (directory / "keys").write_text("RESTIC_PASSWORD=night\n")
            yield SimpleNamespace(
                cluster=cluster,
                old=old,
                new=new,
                directory=directory,
                srv=srv,
                disks=disks,
                repository=directory / "repository",
                file=directory / "shop.recovery",
            )


def test_new_cluster_backup_covers_or_lists_everything(site):
    old, project = site.old, site.disks / "m1" / "shop"
    (site.directory / "stack.json").write_text(json.dumps(STACK))
    deploy = ("stack", "deploy", "--resolve-image", "never", "-c", site.directory / "stack.json", "books")
    attempt(old, *deploy, status=0)
    wait_until(lambda: "lines=1" in old.shoal("service", "logs", "books_ledger"), what="the job has run")
    execute(old, "books_idle", "echo dormant >/data/state; head -c 3m /dev/urandom >/data/bulk")
    old.shoal("service", "scale", "books_idle=0")
    wait_until(lambda: not old.shoal("service", "ps", "-q", "books_idle"), what="the task is gone")

    project.mkdir()
    (site.disks / "m1" / "media").mkdir()
    (project / "settings").write_text("{}")
    (project / "token").write_text("top secret")
    (project / ".env").write_text("DB_PASSWORD=hunter2\n")
    web = {
        "volumes": ["./data:/data"],
        "secrets": ["token"],
        "environment": {"DB_PASSWORD": "${DB_PASSWORD}"},
    }
    web["deploy"] = {"placement": {"constraints": ["node.role==manager"]}}
    media = {"volumes": [f"{site.srv}/media:/media", "./settings:/settings"]}
    services = {"web": {**BASE, **web}, "media": {**BASE, **media}}
    (project / "compose.yaml").write_text(
        json.dumps({"services": services, "secrets": {"token": {"file": "token"}}})
    )
    run_on_host(old, "project", "-f", f"{site.srv}/shop/compose.yaml", "up", "-d", "--pull", "never")
    execute(old, "shop_web", "echo monday >/data/order")

    old.shoal("node", "update", "--label-add", "disk=ssd", "m1")
    advice = find_note(old, "backup_not_scheduled")["Cure"]["Command"]
    assert advice == "shoal cluster backup enable REPOSITORY --credentials FILE --recovery-file FILE"
    files = ("--credentials", site.directory / "keys", "--recovery-file", site.file)
    output = attempt(old, "cluster", "backup", "enable", site.repository, *files, "--keep", "1", status=0)
    assert mentions(output, "books_queue:/spool", "--host-path")
    status = old.get("/shoal/cluster/backup")
    assert status["Volumes"] == [f"{site.srv}/shop/data", "books_agent@m1", "books_idle", "books_ledger@m1"]
    site.omitted = [f"{site.srv}/media", f"{site.srv}/shop/settings", "books_queue:/spool"]
    assert [*status["NotCovered"]] == site.omitted
    assert mentions(find_note(old, "cluster_backup_partial")["Reason"], *site.omitted)
    attempt(old, "status", status=0)
    assert "complete" in attempt(old, "cluster", "backup", "run", "--cover-all", status=0)


def test_emptied_bucket_is_one_problem_until_enable_starts_again(site):
    old = site.old
    # Otherwise, the retention that follows the last backup can still be running, and fail as well.
    old.stop()
    shutil.rmtree(site.repository)
    old.start()
    wait_until(lambda: old.shoal("status"), what="the node is ready again")
    attempt(old, "cluster", "backup", "run", status=1)
    (problem,) = old.get("/shoal/status")["Troubles"]
    assert mentions(problem["Reason"], "books_idle", "books_ledger")
    enable = ("cluster", "backup", "enable", site.repository, "--recovery-file", site.file)
    assert mentions(attempt(old, *enable, status=1), "mounted", "--yes")
    assert not site.repository.exists(), "only the administrator may start again"
    output = attempt(old, *enable, "--yes", "--skip-host-path", f"{site.srv}/media", status=0)
    assert mentions(output, "lost", "complete")
    attempt(old, "status", status=0)


def test_lost_recovery_file_is_replaced_without_the_password(site):
    lost = json.loads(site.file.read_text())
    site.file.unlink()
    (site.directory / "keys").write_text("AWS_DEFAULT_REGION=north\n")
    files = ("--credentials", site.directory / "keys", "--recovery-file", site.file)
    attempt(site.old, "cluster", "backup", "enable", site.repository, *files, "--keep", "2", status=0)
    written = json.loads(site.file.read_text())
    assert written["Key"] != lost["Key"]
    assert written["Access"]["Credentials"] == {"RESTIC_PASSWORD": "night", "AWS_DEFAULT_REGION": "north"}
    site.old.shoal("volume", "backup", "--keep", "2", "books_idle")
    attempt(site.old, "cluster", "backup", "run", status=0)
    wait_until(
        lambda: len(site.old.shoal("volume", "backups", "-q", "books_idle").split()) == 2,
        what="retention has run",
    )
    site.listed = site.old.shoal("cluster", "backup", "ls", *COLUMNS)


def test_earlier_backup_is_listed_without_a_daemon_restored_where_it_fits_and_discarded(site):
    new, old = site.new, site.cluster.daemons.pop("m1")
    old.destroy()
    assert old.shoal("cluster", "backup", "ls", "--recovery-file", str(site.file), *COLUMNS) == site.listed
    latest, earlier = (line.split()[0] for line in site.listed.splitlines())
    restore = ("cluster", "restore", site.file, "--advertise-addr", new.address, "--backup")
    with engine_start_lock():
        small = site.cluster.add("small").start()
    run(
        node_disk.inside(
            small.process.pid, "mount", "-t", "tmpfs", "-o", "size=1m", "none", str(disk_of(small))
        )
    )
    attempt(new, *restore, earlier, "--nodes", "2", "--detach", status=0)
    site.cluster.join(small, new, "worker")
    assert re.search(
        r"books_idle restored [^/]*? new books_ledger", attempt(new, *restore, earlier, status=2)
    )
    assert "node small: not enough disk space" in new.log.read_text()
    site.cluster.daemons.pop("small").destroy()

    refusal = attempt(new, *restore, latest, status=1)
    follow(new, refusal, "swarm leave")
    for name in {"books_agent", "books_idle", "books_ledger"}.intersection(
        new.shoal("volume", "ls", "-q").split()
    ):
        follow(new, refusal, "volume rm", VOLUME=name)
    shutil.rmtree(site.disks / "new" / "shop")


def test_restore_repeats_the_list_and_its_advice_starts_the_rest(site):
    new, restore = site.new, ("cluster", "restore", site.file, "--advertise-addr", site.new.address)
    assert mentions(attempt(new, *restore, "--dry-run", status=0), *site.omitted)
    report = attempt(new, *restore, status=2)
    assert mentions(report, *site.omitted)
    assert execute(new, "shop_web", "cat /data/order") == "monday"
    assert not new.tasks("shop_media")
    (site.disks / "new" / "media").mkdir()
    (site.disks / "new" / "shop" / "settings").write_text("{}")
    for path in site.omitted[:2]:
        follow(new, report, f"volume set-primary --detach {path}", NODE="new")
    assert execute(new, "shop_media", "cat /settings") == "{}"
    attempt(new, *restore, status=0)
    new.shoal("service", "scale", "books_idle=1")
    assert execute(new, "books_idle", "cat /data/state") == "dormant"
    new.shoal("service", "update", "--force", "books_ledger")
    assert "lines=2" in new.shoal("service", "logs", "books_ledger")
    assert new.get("/volumes/books_idle")["Labels"]["com.docker.stack.namespace"] == "books"
    follow(new, report, "node update", NODE="new")
    assert new.get("/nodes/new")["Spec"]["Labels"] == {"disk": "ssd"}


def test_guide_gets_back_the_environment_and_a_secret_file(site):
    guide = (REPOSITORY / "docs/guides/disaster-recovery.md").read_text()
    script = re.search(r"```sh\n(shoal service inspect .*?)```", guide, re.DOTALL)[1]
    shoal = shlex.join(
        ("env", f"PYTHONPATH={REPOSITORY}", sys.executable, "-m", "shoal.cli.main", "-H", site.new.url)
    )
    output = run(("sh", "-ec", f'cd {site.directory}; shoal() {{ {shoal} "$@"; }}\n{script}'))
    assert "DB_PASSWORD=hunter2" in output.splitlines()
    assert (site.directory / "token").read_text() == "top secret"


def test_retention_takes_over_the_old_backups_after_the_activation(site):
    def list_clusters(*command):
        return site.new.shoal(*command).split()

    new, volume = site.new, ("volume", "backups", "--format", "{{.Swarm}}", "books_idle")
    states = ("cluster", "backup", "ls", "--format", "{{.ClusterID}}")
    old_id, new_id = new.get("/shoal/cluster/restore")["SourceClusterID"], new.get("/swarm")["ID"]
    assert list_clusters(*volume) == list_clusters(*states) == [old_id, old_id]
    new.shoal("cluster", "activate")
    wait_until(lambda: new.get("/shoal/cluster/backup")["BackedUpAt"], what="the new cluster is backed up")
    wait_until(lambda: list_clusters(*volume) == ["this", old_id], what="the oldest backup has expired")
    attempt(new, "cluster", "backup", "run", status=0)
    assert list_clusters(*states) == [new_id, new_id]
    attempt(new, "cluster", "backup", "verify", "--all", status=0)


def test_host_paths_of_databases_come_back_and_a_share_stays_unpinned():
    with tempfile.TemporaryDirectory(prefix="cd-") as name:
        directory = Path(name)
        srv, disks, archive = directory / "srv", directory / "disks", busybox_archive(directory)
        with Cluster("cdat", directory, program=node_disk.program(srv, disks)) as cluster:
            old = cluster.bring_up(managers=1, workers=0, archive=archive, image=IMAGE)
            mounts = {
                "path": f"type=bind,source={srv}/path",
                "bound": f"source=bound,volume-opt=type=none,volume-opt=o=bind,volume-opt=device={srv}/bound",
            }
            create = ("service", "create", "-d", "--no-resolve-image", "--stop-grace-period=0s")
            for service, mount in mounts.items():
                (disks / "m1" / service).mkdir()
                flags = ("--name", service, "--mount", f"{mount},target=/var/lib/mysql")
                old.docker(*create, *flags, IMAGE, "sh", "-c", "exec sleep inf")
                execute(old, service, f"echo {service} >/var/lib/mysql/rows")
            # No task mounts it, so it needs no server.
            old.docker("volume", "create", "-o", "type=nfs", "-o", "device=127.0.0.1:/uploads", "uploads")
            old.docker(*create, "--name=web", "--replicas=0", "--mount=source=uploads,target=/data", IMAGE)
            make_repository(directory / "repository", "night")
            (directory / "keys").write_text("RESTIC_PASSWORD=night\n")
            files = ("--credentials", directory / "keys", "--recovery-file", directory / "recovery")
            attempt(old, "cluster", "backup", "enable", directory / "repository", *files, status=0)
            status = old.get("/shoal/cluster/backup")
            assert status["Volumes"] == [f"{srv}/bound", f"{srv}/path"]
            assert [*status["NotCovered"]] == ["uploads"]

            cluster.daemons.pop("m1").destroy()
            with engine_start_lock():
                new = cluster.add("new").start()
            new.import_image(IMAGE, archive, "ENV PATH=/bin")
            restore = ("cluster", "restore", directory / "recovery", "--advertise-addr", new.address)
            assert "uploads" in attempt(new, *restore, status=0)
            for service in mounts:
                assert execute(new, service, "cat /var/lib/mysql/rows") == service
                assert (disks / "new" / service / "rows").exists()


@pytest.mark.parametrize("release", ["1.1.0", "2.0.0"])
def test_cluster_of_an_earlier_release_is_restored_and_covers_its_copies_after_the_upgrade(release, tmp_path):
    source = extract_release(release, tmp_path)
    with (
        tempfile.TemporaryDirectory(prefix="cu-") as name,
        Cluster("cupg", Path(name), source=source) as cluster,
    ):
        directory = Path(name)
        old = cluster.bring_up(managers=1, workers=0, archive=busybox_archive(directory), image=IMAGE)
        create_service(old, "kept", ",volume-label=io.shoal.sticky=true")
        execute(old, "kept", "echo monday >/data/book")
        flags = ("--no-resolve-image", "--name=loose", "--mode=global", "--mount=source=loose,target=/data")
        old.docker("service", "create", "-d", *flags, IMAGE, "sleep", "inf")
        old.wait_running("loose", 1)
        make_repository(directory / "repository", "night")
        (directory / "keys").write_text("RESTIC_PASSWORD=night\n")
        files = ("--credentials", directory / "keys", "--recovery-file", directory / "recovery")
        run_own_client(old, "cluster", "backup", "enable", directory / "repository", *files)

        new = cluster.add("new")
        new.source = REPOSITORY
        with engine_start_lock():
            new.start()
        new.import_image(IMAGE, busybox_archive(directory), "ENV PATH=/bin")
        restore = ("cluster", "restore", directory / "recovery", "--advertise-addr", new.address)
        assert "loose (not pinned" in attempt(new, *restore, status=0)
        assert execute(new, "kept", "cat /data/book") == "monday"
        cluster.daemons.pop("new").destroy()

        old.stop()
        old.source = REPOSITORY
        old.start()
        wait_until(
            lambda: old.get("/shoal/cluster/backup")["Volumes"] == ["kept", "loose@m1"],
            what="the cluster is upgraded",
        )
        (earlier,) = old.shoal("volume", "backups", "-q", "kept").split()
        execute(old, "kept", "echo tuesday >/data/book")
        attempt(old, "cluster", "backup", "run", status=0)
        assert old.shoal("volume", "backups", "-q", "loose")
        attempt(old, "volume", "restore", "--yes", "--backup", earlier, "kept", status=0)
        assert execute(old, "kept", "cat /data/book") == "monday"
