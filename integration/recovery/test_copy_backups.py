"""Every copy of a volume is backed up without a pin, and returns to its replica on new hosts.

Each task writes a marker file only into an empty volume. The tests run in order, each on the previous result.
"""

import json
import shutil
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from integration.recovery.test_cluster_backups import attempt, run_restic
from testkit import node_disk
from testkit.assertions import mentions
from testkit.cluster_rig import Cluster, start_all
from testkit.engine_choice import skip_without_dockerd
from testkit.images import busybox_archive
from testkit.restic_repository import make_repository
from testkit.waits import wait_until

pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.soak,
    pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic (apt-get install restic)"),
]
IMAGE = "localhost/lab"
REPLICAS = {"one": 1, "db": 1, "files": 2, "a": 1, "b": 1, "notes": 1}


def build_stack(srv):
    def service(source, role="", target="/data", **deploy):
        script = f'cd {target}; [ -n "$$(ls)" ] || touch marker-$$HOSTNAME; echo found $$(ls); exec sleep inf'
        placement = {"constraints": [f"node.role=={role}"]} if role else {"max_replicas_per_node": 1}
        return {
            "image": IMAGE,
            "command": ["sh", "-c", script],
            "stop_grace_period": "0s",
            "volumes": [f"{source}:{target}"],
            "deploy": {"placement": placement, **deploy},
        }

    services = {
        "one": service("single"),
        "db": service("pg", "worker", "/var/lib/postgresql/data", mode="global"),
        "files": service("uploads", replicas=2),
        "a": service("conf", "manager"),
        "b": service("conf", "worker"),
        "notes": service(f"{srv}/notes", "worker"),
    }
    services["notes"]["volumes"] += [f"{srv}/settings:/settings", "/etc/localtime:/etc/localtime"]
    return {"services": services, "volumes": {name: {} for name in ("single", "pg", "uploads", "conf")}}


def read_markers(daemon):
    """Return the files that each running task found at its start."""
    markers = {}
    for name, count in REPLICAS.items():
        for task in daemon.wait_running(f"shop_{name}", count):
            log = wait_until(lambda: daemon.shoal("service", "logs", "--raw", task["ID"]), what="its output")  # noqa: B023
            markers[name, task.get("Slot")] = log.split()[1:]
    return markers


@pytest.fixture(scope="module")
def site():
    skip_without_dockerd()
    with tempfile.TemporaryDirectory(prefix="cp-") as name:
        directory = Path(name)
        srv, disks, archive = directory / "srv", directory / "disks", busybox_archive(directory)
        with Cluster("ccop", directory, program=node_disk.program(srv, disks)) as cluster:
            old = cluster.bring_up(managers=1, workers=1, archive=archive, image=IMAGE)
            (disks / "w1" / "notes").mkdir()
            (disks / "w1" / "settings").touch()
            (directory / "stack.json").write_text(json.dumps(build_stack(srv)))
            old.docker(
                "stack", "deploy", "--resolve-image=never", "-c", str(directory / "stack.json"), "shop"
            )
            make_repository(directory / "repository", "night")
            (directory / "keys").write_text("RESTIC_PASSWORD=night\n")
            yield SimpleNamespace(
                cluster=cluster,
                old=old,
                directory=directory,
                archive=archive,
                srv=srv,
                disks=disks,
                repository=directory / "repository",
                file=directory / "recovery",
                markers=read_markers(old),
            )


def test_repository_has_every_marker_and_no_task_is_pinned_for_that(site):
    def list_pins():
        return [volume["Name"] for volume in old.get("/shoal/volumes") if volume.get("Home")]

    old = site.old
    wait_until(lambda: len(list_pins()) == 2, what="the only replicas stay with their volumes")
    pins = list_pins()
    enable = ("cluster", "backup", "enable", site.repository, "--recovery-file", site.file)
    output = attempt(old, *enable, "--credentials", site.directory / "keys", status=0)
    assert mentions(output, f"Not covered: {site.srv}/notes", "--host-path")
    attempt(old, *enable, "--yes", "--skip-host-path", f"{site.srv}/other", status=0)
    chosen = {f"{site.srv}/notes": True, f"{site.srv}/other": False}
    assert old.get("/shoal/cluster/backup")["HostPaths"] == chosen, "a file or a system path isn't offered"
    found = run_restic(site, "find", "marker-*").decode()
    markers = {marker for (marker,) in site.markers.values()}
    assert (len(markers), [marker for marker in markers if marker not in found]) == (7, [])
    assert (list_pins(), read_markers(old)) == (pins, site.markers)
    attempt(old, "cluster", "backup", "verify", status=0)


def test_chosen_path_that_cannot_be_saved_fails_the_backup_until_it_is_skipped(site):
    old, path = site.old, f"{site.srv}/settings"
    skip = f"cluster backup run --skip-host-path {path}"
    assert skip in attempt(old, "cluster", "backup", "run", "--host-path", path, status=1)
    assert skip in attempt(old, "status", status=1)
    attempt(old, *skip.split(), status=0)
    attempt(old, "status", status=0)


def test_copies_are_restored_in_the_running_cluster_and_that_is_undone(site):
    old, worker = site.old, site.cluster.daemons["w1"]

    def execute(service, script):
        (task,) = (
            one for one in old.tasks(service) if one["NodeID"] == worker.get("/info")["Swarm"]["NodeID"]
        )
        return worker.engine("exec", task["Status"]["ContainerStatus"]["ContainerID"], "sh", "-c", script)

    attempt(old, "volume", "backup", "shop_pg", status=0)
    assert mentions(attempt(old, "volume", "backup", "shop_uploads", status=0), "@m1", "@w1")
    assert "shop_uploads@w1" in attempt(old, "volume", "backups", "shop_uploads", status=0)
    assert "shop_uploads@w1" in attempt(old, "volume", "restore", "--yes", "shop_uploads", status=1)
    execute("shop_db", "cd /var/lib/postgresql/data; rm marker-*; touch later")
    attempt(old, "volume", "restore", "shop_pg", status=1)
    attempt(old, "volume", "restore", "--yes", "shop_pg", status=0)
    assert read_markers(old) == site.markers
    attempt(old, "volume", "restore", "--yes", "--backup", "former", "shop_pg@w1", status=0)
    assert read_markers(old)["db", None] == ["later"]
    attempt(old, "volume", "restore", "--yes", "--backup", "former", "shop_pg", status=0)
    execute("shop_files", "rm /data/*; touch /data/later")
    attempt(old, "service", "restore", "--yes", "shop_files", status=0)
    assert read_markers(old) == site.markers
    attempt(old, "service", "restore", "--yes", "--undo", "shop_files", status=0)
    assert execute("shop_files", "ls /data").strip() == "later"
    attempt(old, "service", "restore", "--yes", "shop_files", status=0)


def test_another_stack_gets_the_markers_and_gives_them_back(site):
    def read(service):
        return {
            daemon.name: daemon.engine("exec", container, "ls", "/data").split()
            for daemon in site.cluster.daemons.values()
            for container in daemon.engine("ps", "-q", "--filter", f"name={service}").split()
        }

    old, stack, file = site.old, build_stack(site.srv), site.directory / "copy.json"
    stack["services"] = {name: stack["services"][name] for name in ("one", "files", "notes")}
    file.write_text(json.dumps(stack))
    old.shoal("stack", "deploy", "--detach=false", "--resolve-image=never", "-c", str(file), "copy")
    restore = ("stack", "restore", "--yes", "--from", "shop", "copy")
    assert f"{site.srv}/notes" in attempt(old, *restore, status=1)
    old.shoal("service", "rm", "copy_notes")
    own, production = (read("copy_one"), read("copy_files")), read("shop_files")
    assert mentions(attempt(old, *restore, "--dry-run", status=0), "of shop_single", "shop_pg@w1", "no match")
    attempt(old, *restore, status=0)
    assert [*read("copy_one").values()] == [site.markers["one", 1]]
    assert sorted(read("copy_files").values()) == sorted(site.markers["files", slot] for slot in (1, 2))
    attempt(old, "stack", "restore", "--undo", "--yes", "copy", status=0)
    assert ((read("copy_one"), read("copy_files")), read("shop_files")) == (own, production)


def test_every_marker_is_back_after_the_loss_of_all_hosts(site):
    cluster = site.cluster
    attempt(site.old, "cluster", "backup", "run", status=0)  # earlier tests may have added volumes
    for name in ("w1", "m1"):
        cluster.daemons.pop(name).destroy()
    new, worker = cluster.add("new"), cluster.add("late")
    start_all(new, worker)
    for daemon in (new, worker):
        daemon.import_image(IMAGE, site.archive, "ENV PATH=/bin")
    (site.disks / "late" / "settings").touch()
    restore = ("cluster", "restore", site.file, "--advertise-addr", new.address)
    attempt(new, *restore, "--nodes", "2", "--detach", status=0)
    cluster.join(worker, new, "worker")
    attempt(new, *restore, status=0)
    assert read_markers(new) == site.markers
    attempt(new, "cluster", "activate", status=0)
    attempt(new, "cluster", "backup", "run", status=0)
    assert "shop_pg@late" in new.get("/shoal/cluster/backup")["Volumes"]
    attempt(new, "status", status=0)
