"""A node with data never comes back, and its tasks go on with the second copy of their volume."""

import shutil
import time
from datetime import datetime
from pathlib import Path

import pytest

from integration.faults.rig import QUICK, create, state_of
from testkit import postgres
from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.restic_repository import make_repository
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(3600)]
IMAGE = "shoal-lab"
ON_WORKERS = ("--constraint", "node.role==worker")
MOUNT = ("--mount", "type=volume,source=count,target=/data,volume-label=io.shoal.sticky=true")
COUNTS = """
n=$(tail -n 1 /data/log 2>/dev/null || echo 0)
while true; do n=$((n + 1)); echo $n >> /data/log; echo $n; usleep 20000; done
"""


@pytest.fixture
def manager(cluster: Cluster, down_after) -> Daemon:
    """The manager of a swarm that notices a lost node soon."""
    down_after("5s")
    return cluster.daemons["m1"]


def home_of(cluster: Cluster, manager: Daemon, service: str) -> tuple[Daemon, Daemon]:
    """Return the worker with the service's task, and the other one."""
    (task,) = manager.wait_running(service, 1)
    names = {node["ID"]: node["Description"]["Hostname"] for node in manager.get("/nodes")}
    home = names[task["NodeID"]]
    return cluster.daemons[home], cluster.daemons["w2" if home == "w1" else "w1"]


def copy_of(manager: Daemon, name: str) -> float:
    """Return when the volume was as its second copy is."""
    return datetime.fromisoformat(manager.get(f"/shoal/volumes/{name}/copy")["At"]).timestamp()


def lines(daemon: Daemon, container: str, path: str) -> list[int]:
    return [int(line) for line in daemon.engine("exec", container, "cat", path).split()]


def test_a_task_goes_on_elsewhere_and_its_old_data_never_comes_back(
    cluster: Cluster, manager: Daemon
) -> None:
    command = (
        "service",
        "create",
        "--name",
        "counter",
        *QUICK,
        *ON_WORKERS,
        *MOUNT,
        IMAGE,
        "sh",
        "-c",
        COUNTS,
    )
    manager.docker(*command)
    home, other = home_of(cluster, manager, "counter")
    (container,) = home.engine("ps", "-q", "--filter", "name=counter.").split()
    said = manager.shoal("volume", "replicate", "--every", "5m", "count")
    assert mentions(said, other.name, "5 minutes")
    manager.shoal("volume", "replicate", "count")
    before = lines(home, container, "/data/log")
    assert f"{home.name}; replica here, synced" in manager.shoal("volume", "ls", "--long")
    with fails_with(other.name, "shoal volume replicate --rm count"):
        manager.shoal("volume", "rm", "--node", other.name, "count")
    with pytest.raises(CommandFailed, match="in use by task"):
        manager.shoal("volume", "set-primary", "count", other.name)

    cluster.lab.unplug(home.name)
    wait_until(lambda: state_of(manager, home.name) == "down", what="the node is lost")
    cure = "shoal volume set-primary count"
    wait_until(lambda: cure in manager.shoal("service", "why", "counter"), what="it is said what to do")
    manager.shoal("volume", "set-primary", "count", other.name)
    assert home_of(cluster, manager, "counter")[0] is other
    (successor,) = other.engine("ps", "-q", "--filter", "name=counter.").split()
    after = lines(other, successor, "/data/log")
    assert after == list(range(1, len(after) + 1))
    assert len(after) > len(before) // 2

    cluster.lab.plug(home.name)
    wait_until(lambda: not home.engine("ps", "-aq", "--filter", "name=counter."), what="the old task is gone")
    old = f"shoal volume rm --node {home.name} count"
    wait_until(lambda: old in str(manager.get("/shoal/status")), what="the old copy is named")
    manager.docker("service", "rm", "counter")
    manager.remove_volumes("count", node=home.name)
    manager.remove_volumes("count", node=other.name)


@pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic (apt-get install restic)")
def test_a_restore_starts_no_second_writer_if_the_node_is_lost_after_the_request(
    cluster: Cluster, manager: Daemon, tmp_path: Path
) -> None:
    make_repository(tmp_path / "repository", "night")
    manager.shoal("secret", "create", "backup-keys", "-", stdin=b"RESTIC_PASSWORD=night\n")
    settings = ("--backup-repository", str(tmp_path / "repository"), "--backup-keys", "backup-keys")
    manager.shoal("swarm", "update", *settings)
    # The task ignores its stop signal, so its node cannot report the exit before it is cut off.
    flags = (*ON_WORKERS, *MOUNT, "--stop-grace-period", "1h")
    create(manager, "counter", *flags, command=("sh", "-c", COUNTS))
    home, other = home_of(cluster, manager, "counter")
    (container,) = home.engine("ps", "-q", "--filter", "name=counter.").split()
    manager.shoal("volume", "backup", "count")

    manager.shoal("volume", "restore", "--detach", "--force", "--node", other.name, "count")
    cluster.lab.unplug(home.name)
    result = wait_until(
        lambda: job if (job := manager.get("/shoal/volumes/count/restore"))["Ended"] else None,
        what="the restore has ended",
    )
    assert mentions(result["Error"], home.name)
    written = len(lines(home, container, "/data/log"))
    wait_until(lambda: len(lines(home, container, "/data/log")) > written, what="the old task writes")
    assert not other.engine("ps", "-aq", "--filter", "name=counter.")

    manager.docker("service", "rm", "counter")
    home.kill_container(container)
    cluster.lab.plug(home.name)
    manager.shoal("swarm", "update", "--backup-repository", "", "--backup-keys", "")
    manager.docker("secret", "rm", "backup-keys")
    manager.remove_volumes("count", node=other.name)
    manager.remove_volumes("count", node=home.name)


@pytest.mark.soak
@pytest.mark.skipif(not postgres.is_installed(), reason=f"needs PostgreSQL: {postgres.INSTALL}")
def test_postgresql_goes_on_with_all_that_was_committed_before_the_copy(
    cluster: Cluster, manager: Daemon, tmp_path: Path
) -> None:
    archive = postgres.postgres_archive(tmp_path)
    for name in ("w1", "w2"):
        cluster.daemons[name].import_image("postgres", archive, "ENV PATH=/bin")
    database = postgres.Postgres(manager, "postgres", *ON_WORKERS, name="bank")
    database.run("pgbench", "-i", "-q", "-s", "10", "postgres")
    home, other = home_of(cluster, manager, "bank")
    manager.shoal("volume", "replicate", "--every", "5m", "bank", timeout=900)
    offset = time.time() - time.monotonic()
    load = ("pgbench", "-c", "4", "-R", "100", "-T", "900", "postgres")
    with database.client(*load) as busy, database.writers(2):
        for _ in range(10):
            print(manager.shoal("volume", "replicate", "bank", timeout=900))
        cluster.lab.unplug(home.name)
        wait_until(lambda: state_of(manager, home.name) == "down", what="the node is lost")
        at = copy_of(manager, "bank") - offset
        manager.shoal("volume", "set-primary", "bank", other.name)
        assert home_of(cluster, manager, "bank")[0] is other
        busy.kill()

    committed = {
        number for number, when in zip(database.acknowledged, database.times, strict=True) if when < at
    }
    assert len(committed) > 1000
    assert database.lost() & committed == set()
    sums = "select sum(abalance) from pgbench_accounts union all select sum(bbalance) from pgbench_branches "
    sums += (
        "union all select sum(tbalance) from pgbench_tellers union all select sum(delta) from pgbench_history"
    )
    with database.client("psql", "-Atc", sums) as client:
        balances = client.communicate()[0].split()
    assert len(balances) == 4
    assert len(set(balances)) == 1
    print(f"{len(committed)} acknowledged transactions before the copy, none is lost; sums {balances[0]}")
