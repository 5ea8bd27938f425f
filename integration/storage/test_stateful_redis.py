"""A real application as a stateful service: Debian's Redis, with a primary and a replica.

This is the short form of integration/apps/test_stateful.py. The image is built from the host's binaries.
"""

import shutil
import tarfile
from pathlib import Path

import pytest

from testkit.commands import run
from testkit.images import busybox_archive, shared_libraries
from testkit.netlab import run_parallel
from testkit.waits import wait_until

# In Debian, redis-server is a link to this program. Its package, unlike redis-server, starts no service.
SERVER, CLIENT = shutil.which("redis-check-rdb"), shutil.which("redis-cli")
pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.soak,
    pytest.mark.skipif(not (SERVER and CLIENT), reason="needs redis-tools"),
]
IMAGE = "localhost/redis"
PORT = 6379
START = """
[ $SHOAL_REPLICA = 1 ] || primary="--replicaof kv-1 6379"
exec redis-server --dir /data --protected-mode no --appendonly yes --appendfsync always \\
    --repl-diskless-sync-delay 0 $primary
"""
OPTIONS = {
    "--replicas": "2",
    "--constraint": "node.role==worker",
    "--network": "kv",
    "--mount": "source=kv,target=/data",
    "--publish": f"{PORT}:{PORT}",
    "--publish-primary": str(PORT),
    "--primary-cmd": "redis-cli role | grep -qx master",
    "--readiness-cmd": "redis-cli role | grep -qxE 'master|connected'",
    "--readiness-interval": "2s",
    "--primary-interval": "2s",
    "--drain-timeout": "0s",
}


def redis_archive(directory):
    programs = {"redis-server": Path(SERVER), "redis-cli": Path(CLIENT)}
    archive = busybox_archive(directory, programs)
    with tarfile.open(archive, "a") as tar:
        for library in shared_libraries(programs.values()):
            tar.add(library.resolve(), str(library).lstrip("/"))
    return archive


@pytest.fixture
def redis(cluster, manager, tmp_path):
    """Start the service, and return a function that sends commands to its published port."""
    archive, workers = redis_archive(tmp_path), [cluster.daemons["w1"], cluster.daemons["w2"]]
    run_parallel(lambda worker: worker.import_image(IMAGE, archive, "ENV PATH=/bin"), workers)
    manager.shoal("network", "create", "--driver", "overlay", "kv")
    flags = ("--detach", "--no-resolve-image", "--stateful", *(f"{k}={v}" for k, v in OPTIONS.items()))
    manager.shoal("service", "create", "--name", "kv", *flags, IMAGE, "sh", "-c", START)

    def send(*commands):
        command = manager.host.command("redis-cli", "-h", manager.address, "-p", str(PORT))
        return run(command, stdin="\n".join(commands).encode(), timeout=60).split()

    yield send
    manager.remove_services()
    manager.shoal("network", "rm", "kv")
    for volume in manager.get("/shoal/volumes"):
        if (volume.get("Claim") or {}).get("ServiceName") == "kv":
            manager.remove_volumes(volume["Name"], node=volume["Home"]["Node"])
    run_parallel(lambda worker: worker.engine("rmi", IMAGE), workers)


def test_redis_keeps_its_data_and_its_replica_through_a_rolling_update(manager, redis):
    def wait_for_replication(*, replacing=frozenset()):
        def find_ready_tasks():
            ready = {task["ID"] for task in manager.tasks("kv") if task["Shoal"]["Ready"]} - replacing
            return len(ready) == 2 and "connected_slaves:1" in redis("info replication") and ready

        return wait_until(find_ready_tasks, what="the replica follows the primary")

    def write(number):
        """Only the primary accepts a write, and `wait` returns the number of replicas that have it."""
        assert redis(f"rpush log {number}", "wait 1 30000") == [str(number), "1"]

    old_tasks = wait_for_replication()
    for number in range(1, 5):  # each on a new connection
        write(number)
    manager.shoal("service", "update", "--detach", "--force", "kv")
    wait_for_replication(replacing=old_tasks)
    write(5)
    assert manager.shoal("exec", "kv.2", "redis-cli", "lrange", "log", "0", "-1").split() == list("12345")
