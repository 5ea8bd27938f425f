"""Image garbage collection on small real filesystems, with Docker on the manager and containerd on a worker."""

import json
import os
import shutil
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from node_agent.image_gc.plan import MIN_IDLE_TIME
from shoal_common.api.specs import SECOND
from testkit.cluster_rig import Cluster
from testkit.commands import output, run
from testkit.containerd_rig import Containerd, needs_containerd
from testkit.engine_choice import VARIABLE
from testkit.forked_cli import shoal
from testkit.images import saved_image
from testkit.registry import REGISTRY, push, serve_registry
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, needs_containerd]
DISK_SIZE, LAYER_SIZE = 200 << 20, 8 << 20
NAMES = ("had", "old", "new", "needed", "running")


@pytest.fixture
def nodes(monkeypatch):
    """Yield each daemon with the tmpfs that holds its engine's data."""
    directory = Path(tempfile.mkdtemp(prefix="gc-"))
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        disks = directory / "m1" / "data" / "engine", directory / "cd" / "root"
        for disk in disks:
            disk.mkdir(parents=True)
            run(("mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE}", "tmpfs", str(disk)))
            stack.callback(unmount, disk)
        cluster = stack.enter_context(Cluster("gc", directory, network="10.68.0"))
        m1, w1 = cluster.add("m1"), cluster.add("w1")
        stack.enter_context(serve_registry([m1.host, w1.host], directory))
        w1._containerd = Containerd(directory / "cd", w1.host.command(), namespace="shoal")
        w1._containerd.start()
        start(m1, monkeypatch)
        start(w1, monkeypatch)
        m1.enter_by_api("init", AdvertiseAddr=m1.address)
        cluster.join(w1, m1, "worker")
        yield dict(zip((m1, w1), disks, strict=True))


def unmount(disk):
    if disk.is_mount():
        run(("umount", "--lazy", str(disk)))


def start(node, monkeypatch):
    monkeypatch.setenv(VARIABLE, "dockerd" if node.name == "m1" else "containerd")
    node.start()


def image(name):
    return f"{REGISTRY}/public/{name}:1"


def list_images(node):
    listed = json.dumps(node.get("/images/json"))
    return {name for name in NAMES if f"/public/{name}" in listed}


def fill(disk, fraction):
    with (disk / "ballast").open("ab") as file:
        file.write(bytes(max(0, int(DISK_SIZE * fraction) - shutil.disk_usage(disk).used)))


def build(host, directory, name):
    """Leave only the cache of a build behind."""
    (directory / name).mkdir()
    (directory / name / "Dockerfile").write_text("FROM scratch\nCOPY file /\n")
    (directory / name / "file").write_bytes(os.urandom(1 << 20))
    output(shoal("-H", host, "build", "-q", "-t", f"localhost/{name}", str(directory / name)))
    output(shoal("-H", host, "rmi", f"localhost/{name}"))


def test_nodes_remove_only_their_own_unused_images_and_cache(nodes, tmp_path, monkeypatch):
    m1, w1 = nodes

    def list_cache():
        return {
            record["ID"] for record in m1.get("/system/df")["BuildCache"] or () if record["Size"] > 1 << 19
        }

    build(f"unix://{m1.folder}/run/engine/docker.sock", tmp_path, "theirs")
    user_cache = list_cache()
    build(m1.url, tmp_path, "ours")
    cache_idle_at = time.time() + MIN_IDLE_TIME / SECOND
    assert set() < user_cache < list_cache()

    for name in NAMES:
        directory = tmp_path / name
        directory.mkdir()
        (directory / "data").write_bytes(os.urandom(LAYER_SIZE))
        archive = saved_image(directory, name, {"Env": ["PATH=/bin"]}, on_top=directory / "data")
        push(m1.host, archive, f"public/{name}:1")
    for node in nodes:
        node.shoal("pull", image("had"))
        node.shoal("volume", "create", "unused")
    create = ("service", "create", "-d", "--mode", "global", "--stop-signal", "KILL")
    for name in NAMES:
        resolve = ("--no-resolve-image",) if name == "needed" else ()
        m1.shoal(*create, "--name", name, *resolve, image(name), "sleep", "100000")
        m1.wait_running(name, 2)
    # Only the previous spec refers to this image, and no registry has confirmed it.
    m1.shoal("swarm", "update", "--task-history-limit", "0")
    m1.shoal("service", "update", "-d", "--image", image("running"), "needed")
    m1.shoal("service", "rm", "had", "old", "new")

    def has_only_running(node):
        containers = node.get("/containers/json?all=1")
        return len(containers) == 2 and len({container["ImageID"] for container in containers}) == 1

    wait_until(lambda: all(map(has_only_running, nodes)), what="the old containers are removed")

    # Restart with older records. The worker comes back first, without a manager.
    for node in nodes:
        node.stop()
        path = node.folder / "data" / "images.json"
        history = json.loads(path.read_text())
        for record in history["images"].values():
            record["used_at"] -= (7200 if "/old:" in record["references"][0] else 3600) * SECOND
        path.write_text(json.dumps(history))
    fill(nodes[w1], 0.86)
    start(w1, monkeypatch)
    wait_until(
        lambda: "collection was postponed" in w1.log.read_text(), what="the worker tries", seconds=90, every=1
    )
    assert list_images(w1) == set(NAMES)
    start(m1, monkeypatch)
    # containerd stores each layer twice, so one image frees 8%.
    wait_until(lambda: "old" not in list_images(w1), what="the oldest image is removed", seconds=90, every=1)
    assert list_images(w1) == set(NAMES) - {"old"}
    assert list_images(m1) == set(NAMES)

    wait_until(lambda: time.time() > cache_idle_at, what="the cache is idle", seconds=150, every=1)

    def list_reporters():
        problems = [item for item in m1.problems("node_error") if "garbage collection" in json.dumps(item)]
        return {name for name in ("m1", "w1") if f'"{name}"' in json.dumps(problems)}

    def are_both_full():
        # How much a removed image frees depends on the image store, so that space is filled again.
        for disk in nodes.values():
            fill(disk, 0.99)
        return list_reporters() == {"m1", "w1"}

    wait_until(are_both_full, what="status reports both disks", seconds=90, every=1)
    for node in nodes:
        assert list_images(node) == {"had", "needed", "running"}
        assert "unused" in node.shoal("volume", "ls", "-q").split()
    assert list_cache() == user_cache

    for disk in nodes.values():
        (disk / "ballast").unlink()
    wait_until(lambda: not list_reporters(), what="the problem is resolved", seconds=90, every=1)
