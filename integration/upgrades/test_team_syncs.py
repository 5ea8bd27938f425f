"""The upgrade restricts the syncs of teams' stacks, and exempts those that would break."""

import json
from contextlib import ExitStack

import pytest

from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import CommandFailed
from testkit.git_server import Repository, serve_repository
from testkit.images import saved_image
from testkit.registry import REGISTRY, log_in, push, serve_registry
from testkit.releases import extract_release, run_own_client
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.timeout(600)]
LAST_UNRESTRICTED_RELEASE = "1.5.0"
SERVICE = {
    "command": "sleep 100000",
    "stop_grace_period": "0s",
    "deploy": {"update_config": {"monitor": "1ms"}},
}


def build(base="shoal-lab", **settings):
    return {"build": {"context": ".", "dockerfile_inline": f"FROM {base}\nCOPY version /", **settings}}


def test_upgrade_exempts_only_the_syncs_that_exceed_the_restrictions(archive, tmp_path_factory, monkeypatch):
    directory = tmp_path_factory.mktemp("sync")
    (host_directory := directory / "host").mkdir()
    host_mount = {**build(), "volumes": [f"{host_directory}:/host"]}
    within = {"shop-plain": {**build(), "volumes": ["data:/data", "./conf:/conf"]}, "shop-late": build()}
    exceeding = {
        "shop-mount": host_mount,
        "shop-network": build(network="host"),
        "shop-login": build(f"{REGISTRY}/private/base:1"),
    }
    services, repository = within | exceeding, Repository(directory)

    def commit(version, changed=()):
        for name, service in (services | dict(changed)).items():
            (repository.tree / name / "conf").mkdir(parents=True, exist_ok=True)
            for path in ("version", "conf/file"):
                (repository.tree / name / path).write_text(version)
            file = {"services": {"web": SERVICE | service}, "volumes": {"data": None}}
            (repository.tree / name / "compose.yaml").write_text(json.dumps(file))
        repository.push(version)

    with ExitStack() as stack:
        source = extract_release(LAST_UNRESTRICTED_RELEASE, tmp_path_factory.mktemp("previous"))
        cluster = stack.enter_context(Cluster("syncs", directory, source=source))

        def start(manager):
            manager.forks = False  # a forked daemon would not get this environment
            with monkeypatch.context() as patch:
                patch.setenv("DOCKER_CONFIG", str(log_in(directory / "root")))
                return manager.start()

        manager = start(cluster.add("m1"))
        manager.import_image("shoal-lab", archive, "ENV PATH=/bin")
        manager.enter_by_api("init", AdvertiseAddr=manager.address)
        run_own_client(manager, "team", "create", "shop", "--stack", "shop-*")
        # The builds start from an image that no registry offers, so the team must already have it.
        run_own_client(
            manager, "service", "create", "-d", "--replicas", "0", "--name", "shop-base_image", "shoal-lab"
        )
        stack.enter_context(serve_repository(repository, host=manager.host))
        stack.enter_context(serve_registry([manager.host], directory / "registry"))
        push(manager.host, saved_image(directory, "any", {"Env": ["PATH=/bin"]}), "private/base:1")

        def up(name, *flags):
            run_own_client(
                manager, "up", "--git", f"{repository.url}#main:{name}/compose.yaml", "--every", "0s", *flags
            )

        commit("one")
        for name in services:
            up(name)
        run_own_client(manager, "stack", "pause", "shop-network")
        containers = {name: manager.tasks(f"{name}_web")[0]["ID"] for name in services}
        # A commit that isn't deployed yet earns no exemption.
        commit("two", {"shop-late": build(network="host")})
        manager.stop()
        manager.source = REPOSITORY
        start(manager)

        def list_reported():
            return {
                name for problem in manager.problems("stack_sync_unrestricted") for name in problem["IDs"]
            }

        wait_until(lambda: list_reported() >= exceeding.keys(), what="the exemptions")
        assert {name: manager.tasks(f"{name}_web")[0]["ID"] for name in services} == containers
        for name in services.keys() - {"shop-late"}:
            manager.shoal("stack", "sync", name)
            assert manager.shoal("exec", f"{name}_web.1", "cat", "/version") == "two"
        with pytest.raises(CommandFailed, match="--unrestricted"):
            manager.shoal("stack", "sync", "shop-late")
        commit("three", {"shop-plain": host_mount})
        with pytest.raises(CommandFailed, match="--unrestricted"):
            manager.shoal("stack", "sync", "shop-plain")
        assert list_reported() == exceeding.keys()

        up("shop-mount", "--unrestricted")
        assert list_reported() == exceeding.keys() - {"shop-mount"}
