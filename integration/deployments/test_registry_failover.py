"""A running service moves to another node without its registry."""

import json
import os
import uuid
from contextlib import ExitStack

import pytest

from testkit.assertions import fails_with
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.images import busybox_archive, saved_image
from testkit.registry import REGISTRY, log_in, push, serve_registry
from testkit.traffic import Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
HOST = "shop.example.org"
SERVE = "sh -c 'mkdir -p /www; echo hello > /www/index.html; exec httpd -f -p 80 -h /www'"


def use_containerd_store(monkeypatch):
    engine = REPOSITORY / ".engines" / "28-containerd" / "bin"
    if not engine.exists():
        pytest.skip("needs Docker with the containerd image store (packaging/engines.sh 28-containerd)")
    monkeypatch.setenv("PATH", f"{engine}:{os.environ['PATH']}")


def publish(node, directory, name, **config):
    config = {"Env": ["PATH=/bin", f"BUILD={uuid.uuid4()}"], **config}
    digest = push(node.host, saved_image(directory, "any", config), name)
    return f"{REGISTRY}/{name}@{digest}"


def up(node, directory, **services):
    common = {"command": SERVE, "stop_grace_period": "0s"}
    file = directory / "compose.yaml"
    file.write_text(json.dumps({"services": {name: common | keys for name, keys in services.items()}}))
    return node.shoal(
        "--config", str(log_in(directory / "client")), "up", "-d", "-p", "shop", "-f", str(file)
    )


def list_at_risk(manager):
    notes = manager.get("/shoal/status")["Notes"]
    return {note["Details"]["Service"] for note in notes if note["Code"] == "image_not_pullable"}


def wait_on(manager, service, node):
    node_id = node.get("/info")["Swarm"]["NodeID"]
    wait_until(
        lambda: [task["NodeID"] for task in manager.tasks(service)] == [node_id],
        what=f"{service} runs on {node.name}",
    )


@pytest.mark.parametrize("store", ["classic", pytest.param("containerd", marks=pytest.mark.soak)])
def test_drain_loses_no_request_while_the_registry_is_stopped(store, tmp_path_factory, tmp_path, monkeypatch):
    if store == "containerd":
        use_containerd_store(monkeypatch)
    with Cluster("regfail", tmp_path_factory.mktemp("rf")) as cluster, ExitStack() as registry:
        manager = cluster.bring_up(managers=1, workers=1)
        worker, limit = cluster.daemons["w1"], tmp_path / "registry" / "rate-limit"
        registry.enter_context(serve_registry([manager.host, worker.host], limit.parent))
        web, side, late = (
            publish(manager, tmp_path, name) for name in ("private/web:1", "private/side:1", "late:1")
        )
        manager.shoal("node", "update", "--availability", "pause", "w1")
        routes = {"x-shoal": {"web": {"routes": [f"{HOST}=80"], "plain": True}}}
        up(manager, tmp_path, web={"image": web.partition("@")[0], **routes}, side={"image": side})
        manager.shoal("node", "update", "--availability", "active", "w1")

        def create_on_worker(name, image):
            flags = ("--name", name, "--constraint", "node.hostname==w1", "--restart-condition", "none")
            manager.shoal("service", "create", "-d", *flags, image, "sleep", "1000")

        def list_errors(service):
            return manager.shoal("service", "ps", "--no-trunc", service)

        # Naming the digest gives another service no copy.
        create_on_worker("stranger", web)
        wait_until(lambda: "has not run this image" in list_errors("stranger"), what="the copy is refused")

        # A rate limit doesn't use up a task's only attempt.
        limit.touch()
        with fails_with("rate limit"):
            up(manager, tmp_path, other={"image": late.partition("@")[0]})
        create_on_worker("late", late)
        wait_until(lambda: "rate limit" in list_errors("late"), what="the limit is named")
        limit.unlink()
        manager.wait_running("late", 1)
        manager.shoal("service", "rm", "stranger", "late")

        registry.close()
        wait_until(lambda: list_at_risk(manager) == {"shop_web", "shop_side"}, what="status warns")
        manager.shoal("image", "push", "--to-nodes", "--node", "w1", side)
        wait_until(lambda: list_at_risk(manager) == {"shop_web"}, what="the copy counts")

        options = {"port": 80, "target": "/", "host_name": HOST, "keep_alive_clients": 0, "timeout": 30}
        with Traffic(cluster.client(), [manager.address], pause=0.05, **options) as traffic:
            wait_until(lambda: traffic.answered, what="the site responds")
            manager.shoal("node", "update", "--availability", "drain", "m1")
            wait_on(manager, "shop_web", worker)
            wait_on(manager, "shop_side", worker)
            wait_until(lambda: not list(manager.task_containers()), what="m1 is empty")
            count = len(traffic.samples)
            wait_until(lambda: len(traffic.samples) > count + 10, what="more requests are sent")
        assert {(sample.failed, sample.body.strip()) for sample in traffic.samples} == {("", "hello")}
        assert "private/web" not in worker.engine("images")


@pytest.mark.soak
def test_image_that_shares_a_layer_with_an_import_keeps_its_volume(tmp_path_factory, tmp_path, monkeypatch):
    use_containerd_store(monkeypatch)
    with Cluster("reglayer", tmp_path_factory.mktemp("rl")) as cluster:
        node = cluster.bring_up(managers=1, workers=0, archive=busybox_archive(tmp_path))
        with serve_registry([node.host], tmp_path / "registry"):
            image = publish(node, tmp_path, "app:1", Volumes={"/data": {}})
            up(node, tmp_path, web={"image": image})
        node.shoal("exec", "shop_web.1", "sh", "-c", "echo kept > /data/file")
        up(node, tmp_path, web={"image": image, "environment": ["CHANGED=1"]})
        assert node.shoal("exec", "shop_web.1", "cat", "/data/file") == "kept"


@pytest.mark.soak
def test_expired_token_is_reported_and_does_not_block_a_volume_move(tmp_path_factory, tmp_path):
    with Cluster("regtoken", tmp_path_factory.mktemp("rt")) as cluster:
        manager = cluster.bring_up(managers=1, workers=1)
        worker = cluster.daemons["w1"]
        with serve_registry([manager.host, worker.host], tmp_path / "registry"):
            manager.shoal("node", "update", "--availability", "pause", "w1")
            login = ("--config", str(log_in(tmp_path / "client")))
            mount = ("--mount", "src=data,dst=/data,volume-label=io.shoal.sticky=true")
            for name, flags in (("private/db", mount), ("private/web", ()), ("public", ())):
                image, service = publish(manager, tmp_path, f"{name}:1"), name.removeprefix("private/")
                options = ("-d", "--init", "--with-registry-auth", "--name", service, *flags)
                manager.shoal(*login, "service", "create", *options, image, "sleep", "1000")
                manager.wait_running(service, 1)
            manager.shoal("exec", "db.1", "sh", "-c", "echo kept > /data/file")
            (tmp_path / "registry" / "password").write_text("second")
            manager.shoal("node", "update", "--availability", "active", "w1")
            wait_until(lambda: list_at_risk(manager) == {"web"}, what="status warns")
            assert "--with-registry-auth web" in manager.shoal("status")
            log_in(tmp_path / "client", {REGISTRY: "second"})
            manager.shoal(*login, "service", "update", "-d", "--with-registry-auth", "web")
            wait_until(lambda: not list_at_risk(manager), what="the new login counts")

            manager.shoal("volume", "move", "data", "w1")
            wait_on(manager, "db", worker)
            assert manager.shoal("exec", "db.1", "cat", "/data/file") == "kept"
