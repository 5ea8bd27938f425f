"""A tag that the cluster already runs can be deployed again while its registry is down."""

import pytest

from testkit.cluster_rig import Cluster
from testkit.images import saved_image
from testkit.registry import REGISTRY, push, serve_registry

pytestmark = [pytest.mark.root, pytest.mark.engine]
IMAGE = f"{REGISTRY}/app:1"


def test_new_services_use_the_image_that_was_pulled_by_digest(tmp_path_factory, tmp_path):
    file = tmp_path / "compose.yaml"
    file.write_text(f"services: {{web: {{image: '{IMAGE}', command: sleep 1000}}}}")
    with Cluster("outage", tmp_path_factory.mktemp("out")) as cluster:
        node = cluster.bring_up(managers=1, workers=0)
        with serve_registry([node.host], tmp_path / "registry"):
            push(node.host, saved_image(tmp_path, "any", {"Env": ["PATH=/bin"]}), "app:1")
            node.shoal("service", "create", "-d", "--name", "first", IMAGE, "sleep", "1000")
            node.wait_running("first", 1)

        node.docker("service", "create", "-d", "--name", "second", IMAGE, "sleep", "1000")
        tasks = []
        for _ in range(2):
            node.shoal("stack", "deploy", "-c", str(file), "stack")
            node.shoal("project", "--file", str(file), "-p", "shop", "up", "-d")
            for name in ("second", "stack_web", "shop_web"):
                tasks.append(node.wait_running(name, 1)[0]["ID"])
                assert node.shoal("exec", f"{name}.1", "echo", "up") == "up"
        assert tasks[:3] == tasks[3:]
