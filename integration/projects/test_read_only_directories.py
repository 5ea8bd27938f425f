"""A project's read-only directories work on engines whose image mounts have defects."""

import pytest

from testkit.assertions import fails_with
from testkit.cluster_rig import Cluster

pytestmark = [pytest.mark.root, pytest.mark.engine]
SHOP = """
name: shop
x-quick: &quick {image: shoal-lab, command: sleep 1000, stop_grace_period: 0s}
services:
  long: {<<: *quick, volumes: ["./site:/usr/share/nginx/html:ro"]}
  twice: {<<: *quick, volumes: ["./site:/a:ro", "./site:/b:ro"]}
"""


@pytest.mark.soak
def test_long_target_and_repeated_source_are_updated_and_rolled_back(tmp_path_factory, archive):
    directory = tmp_path_factory.mktemp("shop")
    (directory / "compose.yaml").write_text(SHOP)
    (directory / "site").mkdir()
    with Cluster("readonly", tmp_path_factory.mktemp("ro")) as cluster:
        node = cluster.bring_up(managers=1, workers=0, archive=archive)

        def project(*words):
            return node.shoal("project", "--file", str(directory / "compose.yaml"), *words)

        def expect(text):
            assert project("exec", "long", "cat", "/usr/share/nginx/html/index") == text
            assert project("exec", "twice", "cat", "/a/index", "/b/index") == text * 2

        for text in ("first", "second"):
            (directory / "site/index").write_text(text)
            project("up", "-d")
            expect(text)
        node.shoal("stack", "rollback", "--detach=false", "shop")
        expect("first")
        with fails_with("Read-only"):
            project("exec", "twice", "touch", "/a/index")
