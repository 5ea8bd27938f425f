"""The folder of a project moves to another node with every line that was written, and is found again after `down`,
wherever the next `up` is typed.
"""

import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit import node_disk
from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
COUNTS = (
    "n=$$(tail -n 1 /data/log 2>/dev/null || echo 0); while true; do n=$$((n + 1)); echo $$n >> /data/log; "
    "usleep 20000; done"
)
SHOP = f"""
name: fshop
services:
  db:
    image: shoal-lab
    stop_grace_period: 0s
    command: ["sh", "-c", '{COUNTS}']
    volumes: ["./data:/data", "./state:/state"]
"""


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[tuple[Daemon, Daemon]]:
    """A manager and a worker, each with files of its own below `srv`."""
    program = node_disk.program(tmp_path / "srv", tmp_path / "disks")
    # The engine's sockets are below it, and their paths have to be short.
    folder = Path(tempfile.mkdtemp(prefix="pf-"))
    with Cluster("pfold", folder, network="10.76.0", program=program) as cluster:
        manager = cluster.bring_up(managers=1, workers=1, archive=busybox_archive(tmp_path))
        yield manager, cluster.daemons["w1"]


@pytest.mark.soak
def test_a_folder_moves_with_its_service_and_is_found_from_another_folder(
    nodes: tuple[Daemon, Daemon], tmp_path: Path
) -> None:
    manager, worker = nodes

    def project(folder: str, *words: str) -> str:
        file = tmp_path / "disks" / "m1" / folder / "compose.yaml"
        file.parent.mkdir(exist_ok=True)
        file.write_text(SHOP)
        assert manager.process is not None
        shoal = (str(Path(sys.executable).with_name("shoal")), "-H", manager.url, "project")
        seen = str(tmp_path / "srv" / folder / "compose.yaml")
        return run(node_disk.inside(manager.process.pid, *shoal, "--file", seen, *words))

    def lines(node: Daemon) -> list[str]:
        log = tmp_path / "disks" / node.name / "shop" / "data" / "log"
        return log.read_text().split() if log.exists() else []

    (tmp_path / "disks" / "m1" / "shop").mkdir()
    (tmp_path / "disks" / "m1" / "shop" / "state").write_text("{}")
    project("shop", "up", "-d")
    before = wait_until(lambda: lines(manager), what="the service has counted")

    manager.shoal("volume", "move", str(tmp_path / "srv" / "shop" / "data"), "w1")
    wait_until(lambda: len(lines(worker)) > len(before), what="it goes on from there")
    assert (tmp_path / "disks" / "w1" / "shop" / "state").read_text() == "{}", "a file moves, too"

    project("shop", "down")
    counted = len(lines(worker))
    assert mentions(project("clone", "up", "-d"), "w1", "db")
    wait_until(lambda: len(lines(worker)) > counted, what="it goes on after `down`")
    found = lines(worker)
    assert found == [str(number) for number in range(1, len(found) + 1)], "no line is missing or twice"


CHECKOUT = """
x-quick: &quick {image: shoal-lab, stop_grace_period: 0s}
services:
  db: {<<: *quick, command: sh -c 'echo row >> /data/table; sleep 1000', volumes: ["./data/db:/data"]}
  tool: {<<: *quick, command: "true", depends_on: [db], profiles: [tools]}
  web: {<<: *quick, command: sleep 1000, volumes: [".:/code"], depends_on: [db]}
"""


@pytest.mark.soak
def test_a_checkout_moves_with_its_data_and_keeps_later_edits(
    nodes: tuple[Daemon, Daemon], tmp_path: Path
) -> None:
    manager, _ = nodes
    checkout, seen = tmp_path / "disks" / "m1" / "shop", str(tmp_path / "srv" / "shop")
    checkout.mkdir()
    (checkout / "compose.yaml").write_text(CHECKOUT)
    shoal = (str(Path(sys.executable).with_name("shoal")), "-H", manager.url, "project")
    project = node_disk.inside(manager.process.pid, *shoal, "--file", f"{seen}/compose.yaml")
    run((*project, "run", "--interactive=false", "tool"))
    run((*project, "up", "-d"))
    wait_until(lambda: len(manager.get("/shoal/volumes")) == 1, what="the inner directory is merged")

    manager.shoal("node", "update", "--availability", "drain", "--move-volumes", "m1")
    assert "row" in (tmp_path / "disks" / "w1" / "shop" / "data" / "db" / "table").read_text()

    (checkout / "app.py").write_text("a newer edit")
    with fails_with("shoal volume rm --force --node m1") as failed:
        manager.shoal("volume", "rm", "--node", "m1", seen)
    assert (checkout / "app.py").exists()
    manager.shoal(*failed.value.output.rpartition("`shoal ")[2].partition("`")[0].split())
    wait_until(lambda: not checkout.exists(), what="the stale copy is removed")
