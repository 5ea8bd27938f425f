"""Large writes among managers that are 160 ms apart, with 2% packet loss, succeed without an election."""

import hashlib
import json
import os
import re
import tempfile
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path

import pytest

from testkit.cluster_rig import SHOALD, Cluster
from testkit.netlab import engine_skip_reason
from testkit.slow_link import LinkQuality, slow_link_skip_reason
from testkit.waits import wait_until

_SKIP = engine_skip_reason() or slow_link_skip_reason()
pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.soak,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(bool(_SKIP), reason=_SKIP or "never"),
]
IMAGE = "localhost/lab"
LINK = LinkQuality(delay_ms=40, loss_percent=1, megabits=10)
"""Half of the distance, because each packet passes two links."""
FREQUENT_SNAPSHOTS = """
import functools, runpy
from manager.raft import driver
driver.RaftConfig = functools.partial(driver.RaftConfig, snapshot_entries=4, keep_entries=1)
runpy.run_module("node_agent.main", run_name="__main__")
"""


@pytest.fixture
def cluster(request):
    program = getattr(request, "param", SHOALD)
    with (
        tempfile.TemporaryDirectory(prefix="far-") as name,
        Cluster("far", Path(name), program=program) as cluster,
    ):
        yield cluster


def move_apart(cluster, algorithm):
    """Degrade all links. CUBIC, the usual default, reaches about 100 kB/s on them."""
    for name, daemon in cluster.daemons.items():
        daemon.host.run("ip", "route", "replace", "10.99.0.0/24", "dev", "eth0", "congctl", algorithm)
        cluster.lab.set_link(name, LINK)


@contextmanager
def no_election(cluster):
    def read_events():
        return [
            re.findall("became leader.*|node .* is down.*", daemon.log.read_text())
            for daemon in cluster.daemons.values()
        ]

    before = read_events()
    yield
    assert read_events() == before, "\n".join(daemon.tail(30) for daemon in cluster.daemons.values())


@pytest.mark.parametrize("algorithm", ["cubic", "bbr"])
def test_large_deployment_through_a_follower(cluster, archive, tmp_path, algorithm):
    cluster.bring_up(managers=3, workers=0, archive=archive, image=IMAGE)
    move_apart(cluster, algorithm)
    leader = cluster.leader()
    follower, target = (daemon for daemon in cluster.daemons.values() if daemon is not leader)
    files = {f"part{number:02}": os.urandom(500_000) for number in range(20)}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    service = {
        "image": IMAGE,
        "command": "sleep 9999",
        "configs": [*files],
        "deploy": {"placement": {"constraints": [f"node.hostname=={target.name}"]}},
    }
    stack = {"services": {"app": service}, "configs": {name: {"file": name} for name in files}}
    (tmp_path / "stack.yml").write_text(json.dumps(stack))
    deploy = (
        "stack",
        "deploy",
        "--detach=false",
        "--resolve-image=never",
        "-c",
        f"{tmp_path}/stack.yml",
        "big",
    )
    with no_election(cluster), ThreadPoolExecutor() as pool:
        follower.shoal("config", "create", "single", "-", stdin=os.urandom(800_000))
        deployment = pool.submit(follower.shoal, *deploy, timeout=1500)
        while wait([deployment], timeout=10).not_done:
            name = os.urandom(4).hex()
            follower.shoal("config", "create", name, "-", stdin=b"small")
            assert target.get(f"/configs/{name}")
        deployment.result()
    digest = target.shoal("exec", "big_app", "sh", "-c", "cat /part* | sha256sum").split()[0]
    assert digest == hashlib.sha256(b"".join(files.values())).hexdigest()


@pytest.mark.parametrize("cluster", [("-c", FREQUENT_SNAPSHOTS)], indirect=True, ids=["snapshots"])
def test_new_manager_receives_a_large_snapshot_once(cluster):
    leader, joining = cluster.bring_up(managers=1, workers=0), cluster.add("m2").start()
    for number in range(8):
        leader.shoal("config", "create", f"c{number}", "-", stdin=os.urandom(900_000 if number < 4 else 1))
    move_apart(cluster, "cubic")
    with no_election(cluster):
        cluster.join(joining, leader, "manager")
        wait_until(lambda: joining.get("/configs/c7"), what="m2 has caught up", seconds=300, every=1)
    (link,) = json.loads(joining.host.run("ip", "-j", "-s", "link", "show", "eth0"))
    assert link["stats64"]["rx"]["bytes"] < 1.3 * 4 * 900_000
