"""Neither a member nor a commit to a team's stack gets what belongs to another team or to the cluster."""

import json
import os
from typing import NamedTuple

import pytest

from testkit.cluster_rig import Cluster, Daemon
from testkit.forked_cli import shoal
from testkit.git_server import Repository, serve_repository
from testkit.images import saved_image
from testkit.registry import REGISTRY, log_in, push, serve_registry
from testkit.team_images import share_image
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.timeout(600)]
SERVICE = {
    "image": "shoal-lab",
    "command": "sleep 100000",
    "stop_grace_period": "0s",
    "deploy": {"update_config": {"monitor": "1ms"}},
}
BUILT = {key: value for key, value in SERVICE.items() if key != "image"}


class Site(NamedTuple):
    manager: Daemon
    hosts: list
    token: str
    directory: os.PathLike

    def run(self, *words, as_member=False, config="anonymous", cwd=None):
        """Return the exit code and the output."""
        env = {**os.environ, **({"SHOAL_TOKEN": self.token} if as_member else {})}
        flags = ("--config", str(self.directory / config), "-H", self.manager.url)
        result = shoal(*flags, *words, env=env, cwd=cwd or self.directory)
        return result.returncode, (result.stdout + result.stderr).decode()

    def create(self, name, image, *flags, **options):
        """Create a service as a member of `shop`."""
        words = ("--detach", "--name", f"shop_{name}", "--network", "shop_net", "--stop-grace-period", "0s")
        return self.run(
            "service", "create", *words, *flags, image, "sleep", "100000", as_member=True, **options
        )

    def read(self, service, path):
        self.manager.wait_running(service, 1)
        return self.manager.shoal("exec", f"{service}.1", "cat", path)

    def get_image(self, service):
        return self.manager.get(f"/services/{service}")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]

    def registry(self):
        return serve_registry(self.hosts, self.directory / "registry")

    def publish(self, name):
        (self.directory / "mark").write_text(name)
        archive = saved_image(self.directory, "any", {"Env": ["PATH=/bin"]}, on_top=self.directory / "mark")
        push(self.manager.host, archive, name)
        return f"{REGISTRY}/{name}"


@pytest.fixture(scope="module")
def site(archive, tmp_path_factory):
    directory = tmp_path_factory.mktemp("iso")
    with Cluster("isolation", directory) as cluster, pytest.MonkeyPatch.context() as patch:
        # The manager's root has a login for the registry.
        patch.setenv("DOCKER_CONFIG", str(log_in(directory / "logged-in")))
        manager, worker = cluster.add("m1"), cluster.add("w1")
        for node in (manager, worker):
            node.forks = False  # a forked daemon would not get this environment
            node.start().import_image("shoal-lab", archive, "ENV PATH=/bin")
        patch.undo()
        manager.enter_by_api("init", AdvertiseAddr=manager.address)
        cluster.join(worker, manager, "worker")
        manager.shoal("team", "create", "shop", "--stack", "shop", "--stack", "shop-*", "--stack", "notify-*")
        manager.shoal("team", "create", "bank", "--stack", "bank")
        share_image(manager, "shop")
        token = manager.shoal("user", "token", "ann", "--team", "shop", "--role", "deploy").strip()
        manager.shoal("network", "create", "--driver", "overlay", "shop_net")
        site = Site(manager, [manager.host, worker.host], token, directory)

        (bank := directory / "bank").mkdir()
        (bank / "code").write_text("bank's code")
        (bank / "Dockerfile").write_text("FROM shoal-lab\nCOPY code /\n")
        web = {**BUILT, "build": ".", "secrets": ["key"], "configs": ["conf"], "volumes": ["data:/data"]}
        files = {"secrets": {"key": {"file": "code"}}, "configs": {"conf": {"content": "conf"}}}
        (bank / "compose.yaml").write_text(
            json.dumps({"services": {"web": web}, "volumes": {"data": None}, **files})
        )
        assert site.run("up", "-d", cwd=bank)[0] == 0
        yield site


def test_secret_of_a_cluster_setting_is_out_of_reach(site):
    site.manager.shoal("secret", "create", "notify-url", "-", stdin=b"https://localhost/hook")
    assert "notify-url" in site.run("secret", "ls", as_member=True)[1]
    site.manager.shoal("swarm", "update", "--notify", "nodes=secret:notify-url")
    secret_id = site.manager.get("/secrets/notify-url")["ID"]
    assert "notify-url" not in site.run("secret", "ls", as_member=True)[1]
    assert site.create("thief", "shoal-lab", "--secret", "notify-url")[0] == 1
    for reference in ("notify-url", secret_id):
        assert site.run("secret", "inspect", reference, as_member=True)[0] == 1
        assert site.run("secret", "rm", reference, as_member=True)[0] == 1


def test_member_cannot_run_another_teams_build(site):
    name, _, image_id = site.get_image("bank_web").partition("@")
    for image in (
        "bank-web",
        name,
        f"{name}@{image_id}",
        image_id,
        image_id[7:],
        f"localhost/any@{image_id}",
    ):
        for flags in ((), ("--image-from", "nodes")):
            code, text = site.create("thief", image, "--no-resolve-image", *flags)
            assert (code, "not yours" in text) == (1, True), (image, text)
    assert site.create("loaded", "shoal-lab", "--no-resolve-image")[0] == 0


def test_private_image_needs_the_registrys_consent_and_public_ones_survive_an_outage(site):
    manager = site.manager
    with site.registry():
        private, pulled, public = map(site.publish, ("private/bank:1", "private/pulled:1", "public/app:1"))
        words = (
            "--name",
            "bank_private",
            "--constraint",
            "node.hostname==w1",
            "--with-registry-auth",
            "--detach",
        )
        site.run("service", "create", *words, private, "sleep", "100000", config="logged-in")
        manager.wait_running("bank_private", 1)
        pinned = site.get_image("bank_private")
        container = manager.tasks("bank_private")[0]["Status"]["ContainerStatus"]["ContainerID"]
        image_id = manager.get(f"/containers/{container}/json")["Image"]
        assert site.run("pull", pulled, config="logged-in")[0] == site.run("pull", public)[0] == 0
        manager.shoal("service", "rm", "bank_private")
        forbidden = (pinned, image_id, pulled, f"{REGISTRY}/public/app@{image_id}")
        for image in forbidden:
            code, text = site.create("thief", image, "--no-resolve-image")
            assert (code, "denied you access" in text) == (1, True), (image, text)
    for image in forbidden:
        code, text = site.create("thief", image, "--no-resolve-image")
        assert (code, "did not confirm" in text) == (1, True), (image, text)
    code, text = site.create("public", public, "--constraint", "node.hostname==m1")
    assert code == 0, text
    assert site.read("shop_public", "/mark") == "public/app:1"

    with site.registry():
        assert site.create("admitted", private, "--with-registry-auth", config="logged-in")[0] == 0
        assert site.read("shop_admitted", "/mark") == "private/bank:1"
    assert (
        site.run("service", "update", "--detach", "--env-add", "A=1", "shop_admitted", as_member=True)[0] == 0
    )


def project(web, **sections):
    return json.dumps({"services": {"web": web}, **sections})


def test_commit_has_the_teams_restrictions_but_can_build(site, tmp_path):
    manager, repository = site.manager, Repository(tmp_path)
    (outside := tmp_path / "outside").mkdir()
    (outside / "file").write_text("KEY=the-host's-data\n")
    (outside / "compose.yaml").write_text(project(SERVICE))
    (repository.tree / "link").symlink_to(outside)
    (repository.tree / "conf").mkdir()
    (repository.tree / "conf/file").write_text("mounted")
    ignored = {"__dockerignore": "link\n", "Dockerfile": "FROM shoal-lab\nCOPY version /\n"}
    files = {**SERVICE, "volumes": ["data:/data", "./conf:/conf"], "secrets": ["own"]}
    services = {"web": {**BUILT, "build": "."}, "files": files}
    good = json.dumps(
        {"services": services, "volumes": {"data": None}, "secrets": {"own": {"file": "version"}}}
    )
    repository.push("First", compose__yaml=good, version="one", **ignored)
    bank_id = manager.get("/images/bank-web/json")["Id"]

    def external(kind, name):
        return {kind: {"other": {"external": True, "name": name}}}

    def building(dockerfile="FROM shoal-lab", **settings):
        return {**BUILT, "build": {"context": ".", "dockerfile_inline": dockerfile, **settings}}

    with serve_repository(repository, host=manager.host), site.registry():
        private = site.publish("private/base:1")
        up = (
            "up",
            "--git",
            f"{repository.url}#main:compose.yaml",
            "-p",
            "shop-git",
            "--every",
            "0s",
            "--yes",
        )
        code, text = site.run(*up)
        assert code == 0, text
        assert (site.read("shop-git_web", "/version"), site.read("shop-git_files", "/conf/file")) == (
            "one",
            "mounted",
        )

        host_mount = project({**SERVICE, "volumes": [f"{outside}:/host:ro"]})
        bound = {"bound": {"driver_opts": {"type": "none", "o": "bind", "device": str(outside)}}}
        refused = [
            (host_mount, "host access"),
            (host_mount.replace(":ro", ""), "host access"),
            (project({**SERVICE, "volumes": [f"{tmp_path}/created:/host"]}), "host access"),
            (project({**SERVICE, "volumes": ["bound:/v"]}, volumes=bound), "--unrestricted"),
            (project({**SERVICE, "privileged": True}), "host access"),
            (project({**SERVICE, "network_mode": "host"}), "--unrestricted"),
            (
                project({**SERVICE, "secrets": ["other"]}, **external("secrets", "bank_key")),
                "not in your stacks",
            ),
            (
                project({**SERVICE, "configs": ["other"]}, **external("configs", "bank_conf")),
                "not in your stacks",
            ),
            (
                project({**SERVICE, "volumes": ["other:/v"]}, **external("volumes", "bank_data")),
                "stack names",
            ),
            (
                project({**SERVICE, "networks": ["other"]}, **external("networks", "bank_default")),
                "your stacks",
            ),
            (
                project(
                    {**SERVICE, "secrets": ["k"]}, secrets={"k": {"name": "bank_key", "file": "version"}}
                ),
                "secret bank_key",
            ),
            (project({**SERVICE, "image": "bank-web"}), "not yours"),
            (project({**SERVICE, "image": private}), "image"),
            (project(building("FROM bank-web")), "not yours"),
            (project(building(f"FROM {bank_id}")), "not yours"),
            (project(building("FROM shoal-lab\nCOPY --from=bank-web /code /")), "not yours"),
            (project(building(f"FROM {private}")), "private/base"),
            (project(building(network="host")), "network host"),
            *(
                (text, "outside")
                for path in (str(outside), "link", "../" * 12 + str(outside).lstrip("/"))
                for text in (
                    project({**SERVICE, "env_file": f"{path}/file"}),
                    project({**SERVICE, "secrets": ["k"]}, secrets={"k": {"file": f"{path}/file"}}),
                    project(building(context=path)),
                    project(building(secrets=["k"]), secrets={"k": {"file": f"{path}/file"}}),
                    json.dumps({"include": [f"{path}/compose.yaml"]}),
                )
            ),
            (project({**SERVICE, "volumes": ["./link:/host"]}), "outside"),
        ]
        before = manager.get("/services/shop-git_web")["Spec"]
        wrong = []
        for text, reason in refused:
            repository.push("Refused", compose__yaml=text)
            code, output = site.run("stack", "sync", "shop-git")
            if (code, reason in output, "the-host's-data" in output) != (1, True, False):
                wrong.append((text, output))
        assert wrong == []
        assert manager.get("/services/shop-git_web")["Spec"] == before
        assert site.read("bank_web", "/run/secrets/key") == "bank's code"
        assert not (tmp_path / "created").exists()

        # A build can start from another of the project's, and replaces no other image.
        base = {
            **building("FROM shoal-lab\nCOPY version /base", tags=["bank-web"]),
            "image": "localhost/base:1",
        }
        chain = {"services": {"base": base, "web": building("FROM localhost/base:1")}}
        repository.push("Chain", compose__yaml=json.dumps(chain), version="two")
        code, text = site.run(*up)
        assert code == 0, text
        assert site.read("shop-git_web", "/base") == "two"
        assert manager.get("/images/bank-web/json")["Id"] == bank_id

        repository.push("Exempt", compose__yaml=host_mount)
        assert site.run(*up, "--unrestricted", as_member=True)[0] == 1
        code, text = site.run(*up, "--unrestricted")
        assert code == 0, text
        wait_until(
            lambda: "the-host's-data" in site.read("shop-git_web", "/host/file"), what="the exempt commit"
        )
        assert manager.problems("stack_sync_unrestricted") == []
