"""An image that one node has runs on all, typed on a real cluster of a manager and two workers; no registry
answers any of them.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.images import FOREVER
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

BASE = "lab.invalid/base"
IMAGE = "lab.invalid/web"
LAYER = 3_000_000
"""Bytes that each new layer has, and that no compression makes less."""


@pytest.fixture(scope="module", autouse=True)
def base(cluster: Cluster, archive: Path) -> None:
    """An image that the manager alone has."""
    cluster.daemons["m1"].import_image(BASE, archive, "ENV PATH=/bin")


@pytest.fixture(autouse=True)
def tidy(manager: Daemon) -> Iterator[None]:
    yield
    manager.remove_services()


def build(node: Daemon, upon: str, name: str) -> str:
    """Another layer upon an image; returns the id of what it makes."""
    made = node.engine("create", "--network", "none", upon, "true").strip()
    file = node.folder / "layer"
    file.write_bytes(os.urandom(LAYER))
    node.engine("cp", str(file), f"{made}:/layer")
    image = node.engine("commit", made, name).strip()
    node.engine("rm", made)
    return image


def create(manager: Daemon, name: str, *flags: str, image: str = IMAGE) -> None:
    manager.shoal(
        "service",
        "create",
        "--detach",
        "--name",
        name,
        "--mode",
        "global",
        "--stop-grace-period",
        "0s",
        *flags,
        image,
        *FOREVER,
    )


def image_of(manager: Daemon, service: str) -> str:
    return str(manager.get(f"/services/{service}")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"])


def means(node: Daemon, name: str) -> str:
    """What this node's engine has under a name."""
    try:
        return node.engine("image", "inspect", "--format", "{{.Id}}", name).strip()
    except CommandFailed:
        return ""


def find_spare(cluster, image):
    return next((cluster.daemons[name] for name in ("w1", "w2") if means(cluster.daemons[name], image)), None)


def received(node: Daemon) -> int:
    """Bytes, since its host was made."""
    return int(
        node.host.run("ip", "netns", "exec", node.host.name, "cat", "/sys/class/net/eth0/statistics/rx_bytes")
    )


def wait_all_run(manager: Daemon, service: str, image: str) -> None:
    """Each node runs a task of this very image."""

    def run_it() -> bool:
        tasks = [
            task
            for task in manager.tasks(service)
            if task["Spec"]["ContainerSpec"]["Image"].endswith(f"@{image}")
        ]
        return len(tasks) == 3

    wait_until(run_it, what=f"three tasks of {service} run {image}")


def test_an_image_that_one_node_has_runs_on_all_and_each_layer_goes_once(
    cluster: Cluster, manager: Daemon
) -> None:
    nodes, worker = [*cluster.daemons.values()], cluster.daemons["w1"]
    first = build(manager, BASE, IMAGE)
    create(manager, "web", "--image-from", "nodes")
    assert image_of(manager, "web") == f"{IMAGE}:latest@{first}", (
        "which one is said once, as a digest says it"
    )
    wait_all_run(manager, "web", first)
    assert [means(node, IMAGE) for node in nodes] == [first] * 3
    assert received(worker) > LAYER

    second, before = build(manager, IMAGE, IMAGE), received(worker)
    manager.docker("service", "update", "--detach", "--env-add", "A=b", "web")
    assert image_of(manager, "web").endswith(first), (
        "a client that does not know of it posts it back, and runs what ran"
    )
    assert manager.get("/services/web")["Shoal"]["ImageFrom"] == "nodes"
    manager.shoal("service", "update", "--detach", "--image", IMAGE, "web")
    wait_all_run(manager, "web", second)
    assert [means(node, IMAGE) for node in nodes] == [second] * 3, "the name goes along"
    assert LAYER < received(worker) - before < 2 * LAYER, "what was there did not come again"


def test_an_image_is_given_to_nodes_ahead_of_its_service(cluster: Cluster, manager: Daemon) -> None:
    one, other = cluster.daemons["w1"], cluster.daemons["w2"]
    image = build(manager, BASE, "lab.invalid/ahead:1")
    manager.shoal("image", "push", "--node", "w1", "lab.invalid/ahead:1")
    assert (means(one, "lab.invalid/ahead:1"), means(other, "lab.invalid/ahead:1")) == (image, "")
    one.engine("rmi", "lab.invalid/ahead:1")
    said = manager.shoal("image", "push", "--to-nodes", "lab.invalid/ahead:1")
    assert (means(one, "lab.invalid/ahead:1"), means(other, "lab.invalid/ahead:1")) == (image, image)
    assert {"w1: transfer complete", "w2: transfer complete"} <= {*said.splitlines()}


@pytest.mark.soak
def test_a_swarm_that_shares_looks_for_what_no_registry_knows(manager: Daemon) -> None:
    image = build(manager, BASE, "lab.invalid/found")
    manager.shoal("swarm", "update", "--share-images")
    manager.docker(
        "service", "create", "--detach", "--name", "found", "--mode", "global", "lab.invalid/found", *FOREVER
    )
    wait_all_run(manager, "found", image)
    assert manager.get("/services/found")["Shoal"]["ImageFrom"] == "found"
    manager.shoal("swarm", "update", "--share-images=false")


def test_without_it_the_reason_names_the_cure(manager: Daemon) -> None:
    with fails_with("not found on any node", "lab.invalid/nosuch:latest"):
        create(manager, "nosuch", "--image-from", "nodes", image="lab.invalid/nosuch")
    build(manager, BASE, "lab.invalid/here")
    create(manager, "here", "--no-resolve-image", image="lab.invalid/here")

    def reason() -> str:
        shown = manager.shoal("service", "why", "here")
        return shown if "service update --image-from nodes here" in " ".join(shown.split()) else ""

    wait_until(reason, what="a node that lacks the image says what helps")
    manager.shoal("service", "update", "--detach", "--image-from", "nodes", "here")
    manager.wait_running("here", 3)


def test_cleaning_all_nodes_spares_images_of_services_and_the_loss_of_one_is_told(
    cluster: Cluster, manager: Daemon
) -> None:
    """A job between its runs has no container that would keep its image."""
    image, other = build(manager, BASE, "lab.invalid/job"), build(manager, BASE, "lab.invalid/other")
    when = ("--mode", "replicated-job", "--schedule", "@yearly")
    manager.shoal(
        "service",
        "create",
        "--detach",
        "--name",
        "job",
        *when,
        "--image-from",
        "nodes",
        "lab.invalid/job",
        *FOREVER,
    )
    # A prune protects only the images that a node has when it begins.
    spare = wait_until(lambda: find_spare(cluster, image), what="a worker has a copy")
    for name in ("lab.invalid/job", "lab.invalid/other"):
        build(manager, BASE, name)  # so the earlier ones have no name
    said = manager.shoal("image", "prune", "--force", "--all-nodes").splitlines()
    assert [line.partition(":")[0] for line in said] == ["m1", "w1", "w2", "Total reclaimed space"]
    assert (means(manager, image), means(manager, other)) == (image, "")
    assert manager.engine("ps", "--all", "--quiet", "--filter", f"ancestor={image}") == "", (
        "what kept it is gone"
    )

    for node in (manager, spare):
        node.engine("rmi", "--force", image)
    wait_until(  # there is no warning while a busy node has not answered
        lambda: any(mentions(problem["Title"], "job") for problem in manager.problems("image_missing")),
        what="its loss is told",
    )


def test_service_starts_after_the_node_that_built_its_image_is_lost(cluster, manager, archive):
    builder, other = cluster.daemons["w1"], cluster.daemons["w2"]
    builder.import_image("localhost/only-here", archive, "ENV PATH=/bin", "ENV BUILT_ON=w1")
    flags = ("--image-from", "nodes", "--stop-grace-period", "0s", "--constraint", "node.role==worker")
    manager.shoal(
        "service", "create", "-d", "--name", "app", "--replicas", "0", *flags, "localhost/only-here", *FOREVER
    )
    wait_until(lambda: means(manager, "localhost/only-here"), what="the manager has a copy")
    manager.shoal("node", "update", "--availability", "pause", "w1")
    builder.kill()
    try:
        manager.shoal("service", "scale", "-d", "app=1")
        (task,) = manager.wait_running("app", 1)
        assert "BUILT_ON=w1" in other.engine("exec", task["Status"]["ContainerStatus"]["ContainerID"], "env")
    finally:
        builder.start("--metrics-addr", "0.0.0.0:9323")
        manager.shoal("node", "update", "--availability", "active", "w1")
        wait_until(lambda: manager.get("/nodes/w1")["Status"]["State"] == "ready", what="w1 is back")
