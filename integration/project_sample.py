"""Writes the projects, logins and backups of earlier releases, as test data for the versions after them.

    python -m integration.project_sample 1.0.0 1.1.0 1.2.0

Each release runs on one node, with its own client. `tests/formats/projects/RELEASE/` gets the node's state
directory and its engine's volumes, and from 1.1.0 on, a cluster backup. The applications' images are in
`registry.tar.xz`, which all samples share. `integration/upgrades/test_stored_projects.py` opens them.
"""

import json
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

from integration.state_sample import unpack
from shoal_common.version import parse_release
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.host_settings import isolate_from_host
from testkit.images import saved_image
from testkit.registry import REGISTRY, log_in, push, serve_registry
from testkit.releases import extract_release, run_own_client

SAMPLES = REPOSITORY / "tests/formats/projects"
NETWORK = "10.97.1"
BACKUPS = Path("/tmp/shoal-sample-backups")
"""The cluster's state and its recovery file name the repository by this path."""
IMAGE, PRIVATE_IMAGE = f"{REGISTRY}/app:1", f"{REGISTRY}/private/app"


def write_shop(directory: Path, version: str) -> None:
    script = f"echo {version} >/www/version; exec httpd -f -h /www"
    web = {
        "image": IMAGE,
        "init": True,
        "command": ["sh", "-c", script],
        "ports": ["8080:80"],
        "volumes": ["./site:/www/site:ro", "data:/www/data"],
        "secrets": [{"source": "key", "target": "/www/key"}],
    }
    # Releases have treated each of these keys differently.
    plain = {"command": [], "container_name": "plain", "network_mode": "bridge", "ports": ["8081:80"]}
    plain |= {"image": IMAGE, "init": True, "entrypoint": ["sh", "-c", "exec httpd -f"]}
    project = {"name": "shop", "services": {"web": web, "plain": plain}}
    project |= {"volumes": {"data": {}}, "secrets": {"key": {"file": "key"}}}
    (directory / "site").mkdir(parents=True, exist_ok=True)
    (directory / "site/page").write_text("page")
    (directory / "key").write_text("key")
    (directory / "compose.yaml").write_text(json.dumps(project))


def write_private(directory: Path, tag: int, replicas: int) -> None:
    app = {"image": f"{PRIVATE_IMAGE}:{tag}", "command": "sleep 1000", "init": True, "scale": replicas}
    directory.mkdir(exist_ok=True)
    (directory / "compose.yaml").write_text(json.dumps({"name": "private", "services": {"app": app}}))


def pack(root: Path, names: list[str], target: Path) -> None:
    with tarfile.open(target, "w:xz") as archive:
        for name in names:
            if (root / name).exists():
                # The engine keeps a device node among its volumes.
                archive.add(root / name, name, filter=lambda entry: None if entry.isdev() else entry)


def fill(node: Daemon, release: str, directory: Path) -> None:
    """Deploy two revisions of a project. Then add what later releases can store."""
    for version in ("v1", "v2"):
        write_shop(directory / "shop", version)
        run_own_client(node, "up", "-d", cwd=directory / "shop")
    run_own_client(node, "exec", "shop_web.1", "sh", "-c", "echo monday >/www/data/book")
    if parse_release(release) >= (1, 2):
        write_private(directory / "private", 1, 0)
        run_own_client(node, "--config", log_in(directory / "client"), "up", "-d", cwd=directory / "private")
    if parse_release(release) >= (1, 1):
        enable = ("cluster", "backup", "enable", BACKUPS / "repository")
        run_own_client(node, *enable, "--recovery-file", BACKUPS / "recovery")


def write_sample(release: str, directory: Path) -> None:
    target, registry = SAMPLES / release, directory / "registry"
    target.mkdir(parents=True)
    BACKUPS.mkdir()
    source = extract_release(release, directory / "source")
    with Cluster("sample", directory, network=NETWORK, source=source) as cluster:
        node = cluster.bring_up(managers=1, workers=0)
        node.set_heartbeat("20s")
        if has_images := (SAMPLES / "registry.tar.xz").exists():
            unpack(SAMPLES, "registry", registry)
        with serve_registry([node.host], registry):
            if not has_images:
                for name, tag in (("app", 1), ("private/app", 1), ("private/app", 2)):
                    image = saved_image(directory, "any", {"Env": ["PATH=/bin", f"TAG={tag}"]})
                    push(node.host, image, f"{name}:{tag}")
                pack(registry, ["data"], SAMPLES / "registry.tar.xz")
            fill(node, release, directory)
        # A project's read-only files are in images that only its nodes have.
        if images := node.engine("images", "--format", "{{.Repository}}:{{.Tag}}", "shoal-folder/*").split():
            node.engine("save", "-o", str(directory / "images.tar"), *images)
            pack(directory, ["images.tar"], target / "images.tar.xz")
        node.stop()
        parts = ["format", "swarm", "worker", "engine/data/volumes"]
        pack(node.folder / "data", parts, target / "m1.tar.xz")
        if (BACKUPS / "recovery").exists():
            pack(BACKUPS, ["repository", "recovery"], target / "backup.tar.xz")


if __name__ == "__main__":
    isolate_from_host()
    for name in sys.argv[1:]:
        try:
            with tempfile.TemporaryDirectory(prefix="sample-") as scratch:
                write_sample(name, Path(scratch))
        finally:
            shutil.rmtree(BACKUPS, ignore_errors=True)
