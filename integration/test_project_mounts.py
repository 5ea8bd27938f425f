"""From a client that shares no files with the node, unsafe bind mounts are rejected and the remedies work."""

import json
import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from testkit import node_disk
from testkit.assertions import fails_with
from testkit.certificates import Authority
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.commands import run

pytestmark = [pytest.mark.root, pytest.mark.engine]
ADDRESS = "tcp://127.0.0.1:2376"
SERVICE = {"image": "shoal-lab", "command": "sleep 1000", "stop_grace_period": "0s"}


@dataclass
class Checkout:
    node: Daemon
    tls: list[str]
    directory: Path
    client: Path = REPOSITORY

    def write(self, service=SERVICE, **mounts):
        self.directory.mkdir(parents=True, exist_ok=True)
        services = {name: {**service, "volumes": volumes} for name, volumes in mounts.items()}
        (self.directory / "compose.yaml").write_text(
            json.dumps({"name": self.directory.name, "services": services})
        )

    def __call__(self, *arguments):
        shoal = ("env", "-C", str(self.client), sys.executable, "-m", "cli.main", "-H", ADDRESS, *self.tls)
        return run(
            self.node.host.command(*shoal, "project", "-f", f"{self.directory}/compose.yaml", *arguments)
        )


@pytest.fixture(scope="module")
def checkout(archive, tmp_path_factory):
    """Returns a checkout at a path below a directory that the node cannot see."""
    root = tmp_path_factory.mktemp("mounts")
    program = node_disk.program(root / "home", root / "disks")
    authority = Authority(root, "127.0.0.1")

    def issue(name):
        authority.issue(name)
        files = {"cacert": "ca", "cert": name, "key": f"{name}-key"}
        return ["--tlsverify", *(f"--tls{flag}={root}/{file}.pem" for flag, file in files.items())]

    with (
        tempfile.TemporaryDirectory(prefix="pm-") as directory,
        Cluster("pmount", Path(directory), network="10.76.1", program=program) as cluster,
    ):
        node = cluster.bring_up("-H", ADDRESS, *issue("server"), managers=1, workers=0, archive=archive)
        node.set_heartbeat("30s")
        yield lambda path, **options: Checkout(node, issue("client"), root / "home" / path, **options)


def test_unsafe_mounts_are_rejected_before_the_build_and_the_remedies_work(checkout):
    shoal = checkout("ann/shop")
    unbuildable = {"build": "./missing"}
    shoal.write(unbuildable, app=["../db:/db"])
    with fails_with("outside the project directory"):
        shoal("up", "-d")
    shoal.write(unbuildable, app=["./a/b:/one", "./a-b:/two"])
    with fails_with("rename ./a-b"):
        shoal("up", "-d")
    proxy = ["./data/uploads:/uploads:ro"]
    shoal.write(unbuildable, app=["./data:/data"], proxy=proxy)
    with fails_with("would not share") as failed:
        shoal("up", "-d")

    added = re.search('add "(.*)"', failed.value.output)[1]
    database = f"{shoal.directory.parent}/db:/db"
    app = ["./data:/data", added, "./a/b:/one", "./a-b2:/two"]
    shoal.write(app=[*app, database], proxy=proxy)
    shoal("up", "-d")
    assert shoal("exec", "app", "sh", "-c", "touch /data/uploads/photo /one/file /db/row; ls /two") == ""
    assert shoal("exec", "proxy", "ls", "/uploads") == "photo"

    colleague = checkout("bob/shop")
    colleague.write(app=[*app, "../db:/db"], proxy=proxy)
    with fails_with(f"source to {shoal.directory.parent}/db"):
        colleague("up", "-d", "--yes")
    colleague.write(app=[*app, database], proxy=proxy)
    colleague("up", "-d")
    assert colleague("exec", "app", "ls", "/db") == "row"


@pytest.mark.soak
def test_new_mounts_share_the_files_of_a_deployed_directory(checkout):
    shoal = checkout("ann/wiki")
    shoal.write(app=["./data:/data"])
    shoal("up", "-d")
    shoal("exec", "app", "mkdir", "-p", "/data/uploads/photos")
    (shoal.directory / "link").symlink_to("data")
    for source, hint in (("./link", "use ./data in both"), ("./data/uploads", "mount ./data instead")):
        shoal.write(app=["./data:/data"], proxy=[f"{source}:/files:ro"])
        with fails_with(hint):
            shoal("up", "-d")
    shoal.write(app=["./data:/data"], proxy=["./data:/files:ro"])
    shoal("up", "-d")
    assert shoal("exec", "proxy", "ls", "/files/uploads") == "photos"


@pytest.mark.soak
def test_project_of_the_first_release_keeps_its_data(checkout, tmp_path):
    source = subprocess.run(("git", "archive", "caf11fb"), cwd=REPOSITORY, capture_output=True, check=False)
    if source.returncode:
        pytest.skip("needs the Git history")
    subprocess.run(("tar", "-x"), cwd=tmp_path, input=source.stdout, check=True)
    old, new = checkout("ann/blog", client=tmp_path), checkout("ann/blog")
    old.write(app=["../posts:/m/1", "./data:/m/2", "./data/up:/m/3", "./a/b:/m/4", "./a-b:/m/5"])
    old("up", "-d")
    files = old("exec", "app", "sh", "-c", "for n in 1 2 3 4 5; do touch /m/$n/$n; done; ls -R /m")
    container = old("ps", "-q")

    output = new("up", "-d")
    assert all(note in output for note in ("is not uploaded", "do not share files", "share their files"))
    assert new("ps", "-q") == container
    new("down")
    new("up", "-d")
    assert new("exec", "app", "ls", "-R", "/m") == files
