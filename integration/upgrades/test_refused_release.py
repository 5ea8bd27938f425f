"""The release before the previous one: its nodes are refused, and both ways up from it work.

Every node in these tests runs the real code of its release.
"""

import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from integration.faults.rig import IMAGE, create, nodes, reachable, running, state_of, states
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.version import MIN_RELEASE
from testkit.api_client import RequestFailed
from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import run
from testkit.releases import (
    PREVIOUS_RELEASE,
    REFUSED_RELEASE,
    extract_release,
    level,
    restart_as,
    run_own_client,
    upgrade_stopped,
)
from testkit.traffic import Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
COMPOSE_FILE = f"""\
name: shop
services:
  web:
    image: {IMAGE}
    init: true
    command: httpd -f -h /www
    ports: ["8000:80"]
    volumes: [./www:/www:ro]
    deploy: {{mode: global}}
"""
NODE_HINT = "Install the managers' version"
CLUSTER_HINT = (f"Upgrade all nodes to {MIN_RELEASE} first", "stop the daemons of all nodes")


@pytest.fixture(scope="module")
def refused(tmp_path_factory):
    return extract_release(REFUSED_RELEASE, tmp_path_factory.mktemp("refused"))


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    return extract_release(PREVIOUS_RELEASE, tmp_path_factory.mktemp("previous"))


@pytest.fixture
def start(refused, archive):
    @contextmanager
    def start(*, managers, workers):
        with (
            tempfile.TemporaryDirectory(prefix="refused-") as name,
            Cluster("refused", Path(name), network="10.91.3", source=refused) as cluster,
        ):
            first = cluster.bring_up(managers=managers, workers=workers, archive=archive, image=IMAGE)
            wait_until(lambda: len(reachable(first)) == managers, what="the managers agree")
            # A refused node must keep its tasks for as long as a busy machine needs to upgrade it.
            run_own_client(first, "swarm", "update", "--node-down-after", "10m")
            yield cluster

    return start


def wait_until_reported(manager, name):
    wait_until(
        lambda: [one for one in manager.problems("node_too_old") if one["Details"]["Nodes"] == [name]],
        what=f"only {name} is too old",
    )
    with fails_with(NODE_HINT):
        manager.shoal("status")


def wait_until_all_ready(manager):
    wait_until(
        lambda: set(states(manager).values()) == {"ready"} and not manager.problems("node_too_old"),
        what="all nodes are ready",
    )


def test_stopped_cluster_starts_with_the_same_containers(start, tmp_path):
    (tmp_path / "www").mkdir()
    (tmp_path / "www/index.html").write_text("one")
    (tmp_path / "compose.yaml").write_text(COMPOSE_FILE)
    with start(managers=3, workers=1) as cluster:
        daemons, visitor = list(cluster.daemons.values()), cluster.client()
        first, addresses = daemons[0], [daemon.address for daemon in daemons]
        run_own_client(first, "up", "-d", cwd=tmp_path)
        request = visitor.command("curl", "-fsm", "5", *(f"{address}:8000" for address in addresses))
        wait_until(lambda: run(request) == "one" * 4, what="every node serves the project")
        containers = running(cluster)

        for command in (
            ("service", "ls"),
            ("cluster", "upgrade"),
            ("up", "-d", "-f", f"{tmp_path}/compose.yaml"),
        ):
            with fails_with(REFUSED_RELEASE, *CLUSTER_HINT):
                first.shoal(*command)
        assert REFUSED_RELEASE in first.shoal("version")

        load = {"target": "/", "keep_alive_clients": 0, "one_shot_clients": 1, "pause": 0.2}
        with Traffic(visitor, addresses, port=8000, **load) as traffic:
            upgrade_stopped(*daemons)
            wait_until_all_ready(first)
            run_own_client(first, "up", "-d", cwd=tmp_path)
        print(f"{len(traffic.samples)} requests")
        assert (traffic.failures, running(cluster)) == ([], containers)


def test_old_worker_is_refused_by_upgraded_managers(start, refused, previous):
    with start(managers=1, workers=1) as cluster:
        manager, worker = cluster.daemons.values()
        create(manager, "web", "--constraint", "node.role==worker")
        manager.wait_running("web", 1)
        containers = running(cluster)
        restart_as(previous, manager)
        wait_until(lambda: level(manager) == FEATURE_LEVEL - 1, what="the manager runs the previous release")

        manager.stop()
        wait_until(lambda: "no response from any manager" in worker.log.read_text(), what="the worker waits")
        upgrade_stopped(manager)
        wait_until_reported(manager, "w1")
        wait_until(lambda: NODE_HINT in worker.log.read_text(), what="the worker logs the way up")
        restart_as(REPOSITORY, worker)
        wait_until_all_ready(manager)
        assert running(cluster) == containers

        # The leader has stored this version for the node that now returns with the old one.
        restart_as(refused, worker)
        wait_until_reported(manager, "w1")

        late = cluster.add("late").start()
        for role in ("worker", "manager"):
            with pytest.raises(RequestFailed) as rejected:
                cluster.join(late, manager, role)
            assert mentions(str(rejected.value), MIN_RELEASE, NODE_HINT)
        assert sorted(nodes(manager)) == ["m1", "w1"]


@pytest.mark.parametrize("fate", ["upgraded", "lost"])
def test_old_manager_blocks_changes_until_it_is_upgraded_or_demoted(start, fate):
    with start(managers=3, workers=0) as cluster:
        old = cluster.leader()
        new, other = (daemon for daemon in cluster.daemons.values() if daemon is not old)
        create(old, "web", "--mode", "global")
        old.wait_running("web", 3)
        containers = running(cluster)

        def assert_blocked():
            wait_until_reported(new, old.name)
            for daemon in (new, other):
                with fails_with(f"Install this version on {old.name}", "demote"):
                    daemon.shoal("service", "scale", "--detach", "idle=1")

        create(old, "idle", "--replicas", "0")
        for daemon in (new, other):
            restart_as(REPOSITORY, daemon)
            wait_until(lambda: len(reachable(new)) == 3, what="three managers agree")
        assert cluster.leader() is old
        assert_blocked()

        old.stop()
        if fate == "upgraded":
            old.start()
            wait_until(lambda: NODE_HINT in old.log.read_text(), what="the old manager logs the way up")
            assert_blocked()
            restart_as(REPOSITORY, old)
            wait_until_all_ready(new)
        else:
            wait_until(lambda: new.get("/nodes"), what="another manager leads")
            assert_blocked()
            new.shoal("node", "demote", old.name)
            assert state_of(new, other.name) == "ready"
        wait_until(lambda: level(new) == FEATURE_LEVEL, what="the feature level has risen")
        new.shoal("service", "scale", "--detach", "idle=1")
        assert containers <= running(cluster)
