"""Every listed revision can be restored, as judged by the application's responses."""

import json
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed
from testkit.engine_choice import skip_without_dockerd
from testkit.images import saved_image
from testkit.registry import REGISTRY, log_in, push, serve_registry
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

BASE = "localhost/base"
TIMING = {"monitor": "500ms"}
WEB = {
    "command": "httpd -f -p 80 -h /",
    "ports": ["8080:80"],
    "stop_grace_period": "0s",
    "deploy": {
        "placement": {"constraints": ["node.role == manager"]},
        "update_config": TIMING,
        "rollback_config": TIMING,
    },
}


@pytest.fixture(scope="module")
def cluster(archive):
    """A cluster of its own, because these tests prune images. No old container keeps an image alive."""
    skip_without_dockerd()
    with (
        tempfile.TemporaryDirectory(prefix="r") as directory,
        Cluster("rollback", Path(directory), network="10.171.0") as running,
    ):
        first = running.bring_up(managers=1, workers=1, archive=archive, image=BASE)
        first.shoal("swarm", "update", "--task-history-limit", "1", "--protect-revisions")
        yield running


class Shop:
    def __init__(self, manager, directory):
        self.manager, self.directory, self.file = manager, directory, directory / "compose.yaml"

    def write(self, version, services, **objects):
        (self.directory / "version").write_text(str(version))
        (self.directory / "Dockerfile").write_text(f"FROM {BASE}\nCOPY version /version\n")
        self.file.write_text(json.dumps({"services": services, **objects}))

    def project(self, *arguments):
        return self.manager.shoal("project", "--file", str(self.file), "-p", "shop", *arguments)

    def stack(self, *arguments):
        return self.manager.shoal("stack", *arguments, "shop")

    def deploy(self, *flags):
        return self.stack(
            "deploy", "--detach=false", "--resolve-image", "never", "-c", str(self.file), *flags
        )

    def get(self, path="/version"):
        def request():
            with suppress(RuntimeError):
                return self.manager.host.run(
                    "curl", "-fsm2", f"http://{self.manager.address}:8080{path}"
                ).strip()

        return wait_until(request, what="a response")

    @property
    def task(self):
        return self.manager.wait_running("shop_web", 1)[0]

    @property
    def image_id(self):
        container = self.task["Status"]["ContainerStatus"]["ContainerID"]
        return self.manager.get(f"/containers/{container}/json")["Image"]

    def wait_for_old_containers(self):
        wait_until(
            lambda: len(self.manager.shoal("container", "ls", "-aq", "-f", "name=shop_web").split()) == 1,
            what="old containers are removed",
        )


@pytest.fixture
def shop(manager, tmp_path):
    shop = Shop(manager, tmp_path)
    yield shop
    shop.stack("rm")


def test_builds_and_prunes_spare_the_images_of_revisions(cluster, manager, shop):
    def write(version):
        (shop.directory / "site").mkdir(exist_ok=True)
        (shop.directory / "site/page").write_text(f"page {version}")
        shop.write(version, {"web": {**WEB, "build": ".", "volumes": ["./site:/site:ro"]}})

    write(1)
    shop.project("up", "-d")
    first, worker = shop.image_id, cluster.daemons["w1"]
    manager.shoal("image", "push", "--to-nodes", "shop-web")
    write(2)
    shop.project("up", "-d")
    shop.wait_for_old_containers()
    for version in (3, 4):
        write(version)
        shop.project("build")
    for node in (manager, worker):
        for label in ("com.docker.stack.namespace", "shoal.folder-of"):
            node.shoal("system", "prune", "--all", "--force", "--filter", f"label={label}")
        with fails_with("must be forced", "rollback"):
            node.shoal("rmi", first)
    worker.shoal("rmi", "--force", first)
    shop.stack("rollback")
    assert (shop.get(), shop.get("/site/page")) == ("1", "page 1")


@pytest.mark.soak
def test_rollback_does_not_run_the_old_migration(manager, shop):
    def up(version, *flags, step=""):
        script = f"test 0$$(cat /data/schema) -le {version} && {step or f'echo {version} > /data/schema'}"
        common = {"image": BASE, "volumes": ["data:/data"]}
        web = {
            **WEB,
            **common,
            "command": ["sh", "-c", f"echo {version} > /version; exec {WEB['command']}"],
            "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
        }
        shop.write(
            version,
            {"migrate": {**common, "command": ["sh", "-c", script]}, "web": web},
            volumes={"data": {}},
        )
        shop.project("up", "-d", *flags)

    def observe():
        return shop.get(), shop.get("/data/schema")

    up(1)
    up(2)
    shop.stack("rollback")
    assert observe() == ("1", "2")
    up(1)
    shop.stack("status")
    assert mentions(shop.project("ps", "-a"), "migrate")
    shop.project("logs")

    with pytest.raises(CommandFailed):
        up(3, "--rollback-on-failure", step="false")
    wait_until(
        lambda: manager.get("/shoal/stacks/shop/deployments/current")["State"] == "successful",
        what="the automatic rollback",
    )
    assert observe() == ("1", "2")
    up(3)
    assert observe() == ("3", "3")

    # Once the old data is back, the skipped job can run as the warning describes.
    shop.stack("rollback", "--to", "2")
    shop.project("exec", "web", "rm", "/data/schema")
    manager.shoal("service", "update", "--force", "shop_migrate")
    assert observe() == ("2", "2")


def remove_only_copy(cluster, image):
    """The worker has no spare copy, because the project's constraints exclude it."""
    assert image not in cluster.daemons["w1"].engine("images", "-q", "--no-trunc")
    cluster.daemons["m1"].shoal("rmi", "--force", image)


def test_missing_image_is_reported_and_stops_nothing(cluster, manager, shop):
    def up(version):
        shop.write(version, {"web": {**WEB, "build": "."}})
        shop.project("up", "-d")

    up("old")
    old, saved = shop.image_id, str(shop.directory / "image.tar")
    manager.shoal("save", "-o", saved, old)
    up("new")
    shop.wait_for_old_containers()
    assert "cannot be restored" not in shop.stack("history")
    remove_only_copy(cluster, old)
    task = shop.task["ID"]
    assert ["cannot be restored" in row for row in shop.stack("history").splitlines()[1:3]] == [False, True]
    for flags in (["--dry-run"], []):
        with fails_with("shop_web", "no available node"):
            shop.stack("rollback", *flags)
    assert (shop.get(), shop.task["ID"]) == ("new", task)

    manager.shoal("load", "-i", saved)
    shop.stack("rollback")
    assert shop.get() == "old"


@pytest.mark.soak
def test_automatic_rollback_to_a_missing_image_stops_nothing(cluster, manager, shop):
    shop.write("old", {"web": {**WEB, "build": "."}})
    shop.project("up", "-d")
    old = shop.image_id
    # The release fails when the test kills this job.
    job = {
        "image": BASE,
        "command": "sleep 1000",
        "deploy": {"mode": "replicated-job", "placement": {"constraints": ["node.role == worker"]}},
    }
    shop.write("new", {"web": {**WEB, "build": "."}, "job": job})
    with ThreadPoolExecutor() as pool:
        up = pool.submit(shop.project, "up", "--wait", "--wait-timeout", "200", "--rollback-on-failure")
        wait_until(lambda: shop.get() == "new", what="the new version")
        shop.wait_for_old_containers()
        remove_only_copy(cluster, old)
        task = shop.task["ID"]
        worker = cluster.daemons["w1"]
        worker.kill_container(wait_until(lambda: worker.engine("ps", "-qf", "name=shop_job"), what="the job"))
        assert isinstance(up.exception(), CommandFailed)
    wait_until(
        lambda: manager.get("/shoal/stacks/shop/deployments/2")["Code"] == "rollback_failed",
        what="the outcome",
    )
    assert (shop.get(), shop.task["ID"]) == ("new", task)


def test_rollback_runs_the_original_code_of_a_moved_tag(manager, shop):
    for version in ("first", "second"):
        shop.write(
            version, {"web": {**WEB, "image": "localhost/moving", "environment": {"RELEASE": version}}}
        )
        # The containerd image store deletes an image whose only tag moves.
        manager.shoal(
            "build",
            "--label=moving",
            f"--tag=localhost/build:{version}",
            "--tag=localhost/moving",
            str(shop.directory),
        )
        shop.deploy()
    shop.wait_for_old_containers()
    manager.shoal("image", "prune", "--all", "--force", "--filter", "label=moving")
    shop.stack("rollback")
    assert shop.get() == "first"
    shop.deploy()
    assert shop.get() == "second"


@pytest.mark.soak
def test_rollbacks_and_deploys_use_the_current_password(manager, shop):
    def up(version):
        shop.write(
            version,
            {"web": {**WEB, "build": ".", "secrets": ["password"]}},
            secrets={"password": {"external": True}},
        )
        shop.project("up", "-d")

    def observe():
        return shop.get(), shop.get("/run/secrets/password")

    manager.shoal("secret", "create", "password", "-", stdin=b"retired")
    up(1)
    up(2)
    manager.shoal("secret", "update", "password", "-", stdin=b"current")
    assert mentions(shop.stack("history"), "drift", "on m1", "updated web")
    shop.stack("rollback")
    assert observe() == ("1", "current")

    manager.shoal("secret", "update", "--to", "1", "password")
    assert observe() == ("1", "retired")
    manager.shoal("service", "rollback", "shop_web")
    up(1)
    assert observe() == ("1", "retired")


@pytest.mark.soak
def test_files_of_revisions_are_removed_only_by_force(manager, shop):
    files = {kind: {"old": {"file": "version"}} for kind in ("secrets", "configs")}
    shop.write("data", {"web": {**WEB, "image": BASE, "secrets": ["old"], "configs": ["old"]}}, **files)
    shop.deploy()
    shop.write("data", {"web": {**WEB, "image": BASE}})
    shop.deploy("--prune")
    for kind in ("secret", "config"):
        with fails_with("revision 1", "--force"):
            manager.shoal(kind, "rm", "shop_old")
    shop.stack("rollback", "--dry-run")
    manager.shoal("secret", "rm", "--force", "shop_old")
    manager.shoal("config", "rm", "--force", "shop_old")
    assert mentions(shop.stack("history"), "cannot be restored", "secret")


@pytest.mark.soak
def test_prune_keeps_the_tag_that_a_revision_uses(manager, shop):
    for version in ("1", "2"):
        shop.write(version, {"web": {**WEB, "image": f"localhost/app:{version}"}})
        tags = (f"--tag=localhost/{name}:{version}" for name in ("a", "app", "z"))
        manager.shoal("build", "--label=tagged", *tags, str(shop.directory))
        shop.deploy()
    shop.wait_for_old_containers()
    manager.shoal("image", "prune", "--all", "--force", "--filter", "label=tagged")
    assert all(f"localhost/{name}" in manager.engine("images") for name in ("a ", "app", "z"))
    shop.stack("rollback")
    assert shop.get() == "1"


@pytest.mark.soak
def test_pruned_private_image_is_verified_in_its_registry(manager, shop, tmp_path):
    def deploy(version):
        push(
            manager.host,
            saved_image(tmp_path, version, {"Env": ["PATH=/bin", f"V={version}"]}),
            "private/shop:latest",
        )
        command = ["sh", "-c", f"echo $$V > /version; exec {WEB['command']}"]
        shop.write(version, {"web": {**WEB, "image": f"{REGISTRY}/private/shop", "command": command}})
        flags = ("--with-registry-auth", "--detach=false", "-c", str(shop.file))
        manager.shoal("--config", str(log_in(tmp_path / "client")), "stack", "deploy", *flags, "shop")
        return shop.image_id

    with serve_registry([manager.host], tmp_path / "registry"):
        old, _ = deploy("old"), deploy("new")
    shop.wait_for_old_containers()
    shop.stack("rollback", "--dry-run")
    manager.shoal("rmi", old)
    with fails_with("cannot be pulled"):
        shop.stack("rollback")
    assert shop.get() == "new"
    with serve_registry([manager.host], tmp_path / "registry"):
        shop.stack("rollback")
    assert shop.get() == "old"
