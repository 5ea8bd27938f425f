"""`docker stack deploy` releases a whole build, in any order of its services and across the loss of a manager."""

import json
import shutil
import tempfile
from contextlib import suppress
from itertools import count, cycle, permutations
from pathlib import Path

import pytest

from integration.deployments.docker_stack import NAMES, DockerStack, relay
from integration.faults.rig import reachable
from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import CommandFailed
from testkit.images import FOREVER
from testkit.waits import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1800)]
CLI_29 = REPOSITORY / ".engines" / "cli-29" / "bin" / "docker"
IMAGE = "localhost/runs"


@pytest.fixture(scope="module")
def cluster(archive):
    directory = Path(tempfile.mkdtemp(prefix="shoal-runs-"))
    with Cluster("runs", directory, network="10.91.23") as cluster:
        cluster.bring_up(managers=3, workers=1, archive=archive, image=IMAGE)
        yield cluster
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def follower(cluster):
    leader = cluster.leader()
    follower = next(cluster.daemons[name] for name in ("m1", "m2") if cluster.daemons[name] is not leader)
    yield follower
    for daemon in cluster.daemons.values():
        if not daemon.is_up:
            daemon.start()
    for stack in follower.get("/shoal/stacks"):
        follower.docker("stack", "rm", stack["Name"])
    wait_until(lambda: len(reachable(follower)) == 3, what="three managers are reachable")


@pytest.fixture
def stack(cluster, follower, archive, tmp_path):
    stack = DockerStack("shop", tmp_path, cluster.daemons["w1"], archive)
    stack.deploy(follower.url, 1, "--detach=false")
    return stack


def fetch_states(manager, stack="shop"):
    return [row["State"] for row in reversed(manager.get(f"/shoal/stacks/{stack}/deployments"))]


@pytest.mark.skipif(not CLI_29.exists(), reason="needs Docker CLI 29 (packaging/engines.sh cli-29)")
def test_each_order_waits_for_the_migration_and_goes_back_after_a_failed_one(cluster, follower, stack):
    """The CLI only favors the file's order, so deploy until each one has occurred."""
    working, clis = 1, cycle(("docker", CLI_29))
    untried = {0: set(permutations(NAMES)), 1: set(permutations(NAMES))}
    for version in count(2):
        if not (code := int(bool(untried[1]))) and not untried[0]:
            break
        with relay(follower, cluster.folder / "relay.sock") as (url, order):
            stack.deploy(url, version, "--detach=false", code=code, cli=next(clis), names=min(untried[code]))
        print(version, code, order)
        untried[code].discard(tuple(order))
        if code:
            with fails_with("pre-start"):
                follower.shoal("stack", "status", "--wait", "shop")
            stack.check_kept(follower, working, instead_of=version)
            specs = json.loads(follower.docker("service", "inspect", *(f"shop_{name}" for name in NAMES)))
            images = {item["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] for item in specs}
            assert images == {f"localhost/shop:{working}"}
        else:
            follower.shoal("stack", "status", "--wait", "shop")
            stack.check_released(working := version)
        assert follower.get("/shoal/stacks/shop/deployments/current")["Revision"] == version


@pytest.mark.parametrize("code", [0, 1])
def test_run_outlasts_the_leader(cluster, follower, stack, code):
    leader = cluster.leader()
    assert leader is not follower

    def kill_leader(_sent):
        if leader.is_up:
            leader.kill()
            cluster.leader(
                [daemon for daemon in cluster.daemons.values() if daemon.name[0] == "m" and daemon.is_up]
            )

    with relay(follower, cluster.folder / "relay.sock", kill_leader) as (url, _):
        stack.deploy(url, 2, "--detach=false", code=code)
    if code:
        stack.check_kept(follower, 1, instead_of=2)
    else:
        follower.shoal("stack", "status", "--wait", "shop")
        stack.check_released(2)
    assert fetch_states(follower)[1:] == ["failed" if code else "successful"]


def test_run_that_ends_with_its_node_starts_no_code_without_its_migration(cluster, follower, stack):
    leader = cluster.leader()

    def kill_leader(_sent):
        if leader.is_up:
            leader.kill()

    # Without the API in the file, the first service is never the one with the hook.
    with (
        relay(leader, cluster.folder / "relay.sock", kill_leader) as (url, sent),
        pytest.raises(CommandFailed),
    ):
        stack.deploy(url, 2, names=["worker", "report"])
    with fails_with("shop_api", "hook"):
        follower.shoal("stack", "status", "--wait", "shop")
    stack.check_kept(follower, 1, instead_of=2)
    inspect = ("service", "inspect", "--format", "{{.UpdateStatus.State}}", f"shop_{sent[0]}")
    assert follower.docker(*inspect).strip() == "paused"
    assert mentions(json.dumps(follower.problems("dependency_not_ready")), "shop_api", f"shop_{sent[0]}")
    stack.deploy(follower.url, 2, "--detach=false")
    stack.check_released(2)


def test_rollback_restores_a_pruned_service(follower, stack):
    follower.shoal("stack", "status", "--wait", "shop")
    stack.deploy(follower.url, 2, "--prune", "--detach=false", names=["api", "report"])
    follower.shoal("stack", "status", "--wait", "shop")
    assert fetch_states(follower) == ["successful"] * 2
    follower.shoal("stack", "rollback", "shop")
    stack.check_kept(follower, 1, instead_of=3)


def test_status_waits_for_a_stack_without_revisions(follower):
    options = ("-d", "--no-resolve-image", "--update-failure-action", "rollback", "--stop-grace-period", "0s")
    label = ("--label", "com.docker.stack.namespace=plain")
    follower.docker("service", "create", *options, *label, "--name", "plain_web", IMAGE, *FOREVER)
    follower.shoal("stack", "status", "--wait", "plain")
    assert len(follower.tasks("plain_web")) == 1
    with suppress(CommandFailed):
        follower.docker("service", "update", "--no-resolve-image", "--args", "false", "plain_web")
    with fails_with("plain_web"):
        follower.shoal("stack", "status", "--wait", "plain")
    assert fetch_states(follower, "plain") == []
