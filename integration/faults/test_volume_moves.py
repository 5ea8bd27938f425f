"""A volume moves while things die.

Its task runs on one node at a time, and no write is lost that a client was told is done.
"""

import subprocess
import sys
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from integration.faults.rig import create, managers_but
from testkit import postgres
from testkit.api_client import filtered
from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import wait_until

pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.timeout(3600),
]
WORKERS = ("w1", "w2")
LONG = 1800.0
"""Seconds that a move may take: tasks come first, so on a busy machine its copies hardly get any processor
time.
"""
COUNTS = """
[ -f /data/pages ] || { head -c $SIZE /dev/urandom > /data/part; mv /data/part /data/pages; }
n=$(tail -n 1 /data/log 2>/dev/null || echo 0)
while true; do
  n=$((n + 1))
  echo $n >> /data/log
  echo $n
  dd if=/dev/urandom of=/data/pages bs=8k count=1 seek=$((n * 7919 % 2500)) conv=notrunc 2>/dev/null
  usleep 20000
done
"""
"""It continues from the last number that it finds, and tells each number once it is written."""


def unplug(cluster: Cluster, daemon: Daemon) -> Callable[[], object]:
    cluster.lab.unplug(daemon.name)
    return lambda: cluster.lab.plug(daemon.name)


def kill(_: Cluster, daemon: Daemon) -> Callable[[], object]:
    daemon.kill()
    return daemon.start


def pause(_: Cluster, daemon: Daemon) -> Callable[[], object]:
    daemon.pause()
    return daemon.resume


@pytest.fixture
def counter(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[None]:
    """A task that counts in a volume.

    In long tests that has enough data for something to happen while it is copied.
    """
    manager = cluster.daemons["m1"]
    mount = "type=volume,source=count,target=/data,volume-label=io.shoal.sticky=true"
    size = "40m" if request.node.get_closest_marker("soak") else "20m"
    how = (
        "--stop-grace-period",
        "0s",
        "--constraint",
        "node.role==worker",
        "--env",
        f"SIZE={size}",
        "--mount",
        mount,
    )
    create(manager, "counter", *how, command=("sh", "-c", COUNTS))
    yield
    wait_until(lambda: manager.get("/services"), what="m1, which may have been cut off, knows the leader")
    manager.docker("service", "rm", "counter")
    wait_until(lambda: not manager.get(filtered("/tasks", name=["counter"])), what="its tasks are gone")
    for name in WORKERS:
        manager.remove_volumes("count", node=name)


@pytest.mark.usefixtures("counter")
@pytest.mark.soak
def test_the_next_leader_completes_a_move(cluster: Cluster) -> None:
    check_move_with(cluster, "leader", kill, "switching")


@pytest.mark.soak
@pytest.mark.parametrize("phase", ["copying", "switching"])
@pytest.mark.parametrize("how", [kill, unplug, pause])
@pytest.mark.parametrize("who", ["home", "target", "leader"])
@pytest.mark.usefixtures("counter")
def test_one_copy_is_live_whatever_fails(
    cluster: Cluster, who: str, how: Callable[..., Callable[[], object]], phase: str
) -> None:
    check_move_with(cluster, who, how, phase)


def check_move_with(cluster: Cluster, who: str, how: Callable[..., Callable[[], object]], phase: str) -> None:
    """Move the volume, and let one node fail in a phase of that.

    Its task then runs on one node, with all that it wrote.
    """
    leader = cluster.leader()
    asked = managers_but(cluster, leader)[0]
    home = home_of(cluster, asked, "counter")
    target = cluster.daemons["w2" if home.name == "w1" else "w1"]
    wait_until(lambda: told(home), what="it counts")
    client = begin_move(asked, target)
    wait_phase(asked, client, phase)
    if phase == "copying":
        copy = Path(
            wait_until(
                lambda: target.engine("volume", "inspect", "--format", "{{.Mountpoint}}", "count").strip(),
                what="the copy",
            )
        )
        wait_until(lambda: (copy / "pages").stat().st_size, what="data has arrived", seconds=LONG, every=0.01)
    heal = how(cluster, {"home": home, "target": target, "leader": leader}[who])
    if phase == "switching" or who == "leader":
        wait_until(
            lambda: asked.get("/shoal/volumes/count/move")["Ended"], what="the move is over", seconds=LONG
        )
    heal()
    said = client.communicate(timeout=LONG)[0]
    now = home_of(cluster, asked, "counter")
    assert now is (target if client.returncode == 0 else home), said
    check_all_is_there(cluster, now)


@pytest.mark.soak
@pytest.mark.usefixtures("counter")
def test_a_client_that_dies_changes_nothing(cluster: Cluster) -> None:
    manager = cluster.daemons["m1"]
    home = home_of(cluster, manager, "counter")
    target = cluster.daemons["w2" if home.name == "w1" else "w1"]
    wait_until(lambda: told(home), what="it counts")
    client = begin_move(manager, target)
    wait_phase(manager, client, "copying")
    client.kill()
    client.communicate()
    wait_until(
        lambda: manager.get("/shoal/volumes/count/move")["Ended"], what="the move is over", seconds=LONG
    )
    assert home_of(cluster, manager, "counter") is target
    check_all_is_there(cluster, target)


@pytest.mark.soak
@pytest.mark.skipif(not postgres.is_installed(), reason=f"needs PostgreSQL: {postgres.INSTALL}")
@pytest.mark.parametrize("moves", [2, pytest.param(10, marks=pytest.mark.nightly)])
def test_no_acknowledged_transaction_is_lost_in_moves_and_by_a_killed_leader(
    cluster: Cluster, tmp_path: Path, moves: int
) -> None:
    archive = postgres.postgres_archive(tmp_path)
    for name in WORKERS:
        cluster.daemons[name].import_image("postgres", archive, "ENV PATH=/bin")
    managers = [cluster.daemons[name] for name in ("m1", "m2", "m3")]
    database = postgres.Postgres(
        managers[0], "postgres", "--constraint", "node.role==worker", through=managers
    )
    database.run("pgbench", "-i", "-q", "-s", "5", "postgres")
    with database.writers(4):
        for number in range(moves + 1):
            leader = cluster.leader()
            asked = managers_but(cluster, leader)[0]
            home = home_of(cluster, asked, "postgres")
            target = cluster.daemons["w2" if home.name == "w1" else "w1"]
            client = begin_move(asked, target, "postgres")
            if number == moves:
                wait_phase(asked, client, "switching", "postgres")
                leader.kill()
            said = client.communicate(timeout=LONG)[0]
            assert client.returncode == 0, said
            assert home_of(cluster, asked, "postgres") is target
            before = len(database.times)
            wait_until(
                lambda before=before: len(database.times) > before + 100, what="the clients write again"
            )
    assert database.lost() == set()
    print(f"{len(database.acknowledged)} acknowledged transactions, none is lost")


def begin_move(asked: Daemon, target: Daemon, name: str = "count") -> subprocess.Popen[str]:
    command = (
        sys.executable,
        "-P",
        "-m",
        "shoal.cli.main",
        "-H",
        asked.url,
        "volume",
        "move",
        name,
        target.name,
    )
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def wait_phase(asked: Daemon, client: subprocess.Popen[str], phase: str, name: str = "count") -> None:
    """Wait until a move is in this phase. It may be done before a test that stood still looks again."""

    def is_there() -> bool:
        if client.poll() is not None:
            assert client.returncode == 0, f"it failed before: {client.communicate()[0]}"
            return True
        return bool(asked.get(f"/shoal/volumes/{name}/move")["Phase"] == phase)

    wait_until(is_there, what=f"it is {phase}", seconds=LONG, every=0.01)


def home_of(cluster: Cluster, asked: Daemon, service: str) -> Daemon:
    (task,) = asked.wait_running(service, 1)
    nodes = {node["ID"]: node["Description"]["Hostname"] for node in asked.get("/nodes")}
    return cluster.daemons[nodes[task["NodeID"]]]


def told(daemon: Daemon) -> list[int]:
    """What the node's tasks told, in the order in which they started."""
    containers = daemon.engine("ps", "-aq", "--filter", "name=counter.").split()
    return [int(line) for one in reversed(containers) for line in daemon.engine("logs", one).split()]


def check_all_is_there(cluster: Cluster, home: Daemon) -> None:
    """Each number that any task told was written once, by one task after the other, and is at home."""
    lives = []
    for daemon in (cluster.daemons[name] for name in WORKERS):
        for one in daemon.engine("ps", "-aq", "--filter", "name=counter.").split():
            began, ended = daemon.engine(
                "inspect", "--format", "{{.State.StartedAt}} {{.State.FinishedAt}}", one
            ).split()
            if not began.startswith("0001"):
                numbers = [int(line) for line in daemon.engine("logs", one).split()]
                lives.append((began, "9999" if ended.startswith("0001") else ended, numbers))
    lives.sort()
    assert all(ended <= began for (_, ended, _), (began, _, _) in pairwise(lives)), "two tasks ran at once"
    numbers = [number for *_, some in lives for number in some]
    assert numbers == sorted(set(numbers)), "a task did not find what the one before had written"
    (running,) = home.engine("ps", "-q", "--filter", "name=counter.").split()
    written = [int(line) for line in home.engine("exec", running, "cat", "/data/log").split()]
    assert written == list(range(1, len(written) + 1))
    assert numbers[-1] <= written[-1]
