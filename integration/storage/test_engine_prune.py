"""A cleanup job on the engine's own socket spares Shoal's volumes, which Shoal's socket measures and prunes."""

import json

import pytest

from testkit.cluster_rig import Cluster
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
WRITER = {
    "image": "shoal-lab",
    "command": ["sh", "-c", "echo start >> /data/starts; exec sleep 1000"],
    "stop_grace_period": "0s",
    "volumes": ["data:/data"],
}


@pytest.fixture(scope="module")
def cluster(archive, tmp_path_factory):
    with Cluster("prune", tmp_path_factory.mktemp("prune"), network="10.97.211") as cluster:
        cluster.bring_up(managers=1, workers=0, archive=archive)
        yield cluster


def test_the_engine_spares_the_volumes_of_stopped_services(manager, tmp_path):
    file = tmp_path / "stack.json"
    cache = {**WRITER, "volumes": ["cache:/data"]}
    volumes = {"data": {}, "cache": {"labels": {"io.shoal.sticky": "false"}}}
    file.write_text(json.dumps({"services": {"app": WRITER, "cache": cache}, "volumes": volumes}))

    def count_starts(service):
        manager.wait_running(service, 1)
        return len(manager.shoal("exec", service, "sh", "-c", "cat /data/* || true").split())

    manager.docker("stack", "deploy", "--resolve-image=never", "-c", str(file), "shop")
    wait_until(lambda: count_starts("shop_app") == count_starts("shop_cache") == 1, what="both have written")
    manager.docker("service", "scale", "--detach", "shop_app=0")
    manager.docker("service", "rm", "shop_cache")
    manager.engine("volume", "create", "scratch")

    def prune_on_engine():
        manager.engine("system", "prune", "-f", "--volumes")
        return not manager.engine("ps", "-aq").strip()

    wait_until(prune_on_engine, what="no container holds a volume")
    version = manager.engine("version", "--format={{.Server.APIVersion}}").strip()
    manager.engine("volume", "prune", "-f", *(["--all"] if version > "1.41" else []))
    assert manager.engine("volume", "ls", "-q").split() == ["shop_cache", "shop_data"]

    usage = {volume["Name"]: volume["UsageData"] for volume in manager.get("/system/df")["Volumes"]}
    assert usage == {name: {"RefCount": 0, "Size": len("start\n")} for name in ("shop_cache", "shop_data")}
    assert "6B" in manager.shoal("volume", "ls", "--long")
    pruned = manager.shoal("volume", "prune", "-af").split()
    assert {"shop_cache", "shop_data", "6B"}.intersection(pruned) == {"shop_cache", "6B"}

    manager.docker("service", "scale", "--detach", "shop_app=1")
    wait_until(lambda: count_starts("shop_app") == 2, what="the service continues with its data")
