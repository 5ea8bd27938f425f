"""The leader finishes a Git deployment: it removes old images, and rolls back a commit that fails."""

import json

import pytest

from shoal_common.api.images.images import DIRECTORY_IMAGE_LABEL
from shoal_common.api.specs import STACK_LABEL
from testkit.assertions import mentions
from testkit.git_server import Repository, serve_repository
from testkit.images import FOREVER
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

STACK = "rollout"
DEPLOYED, OLD_BUILD, LATEST_BUILD = (f"localhost/rollout-web:{tag}" for tag in ("a" * 12, "b" * 12, "latest"))
OLD_DIRECTORY = "shoal-folder/rollout:abc"
UNUSED = f"localhost/rollout-idle:{'c' * 12}"
"""The image of a service without replicas, which no container protects."""


def stack_file(command):
    deploy = {"update_config": {"monitor": "1s"}, "placement": {"constraints": ["node.hostname == w1"]}}
    web = {"image": DEPLOYED, "command": command, "stop_grace_period": "0s", "deploy": deploy}
    return json.dumps({"services": {"web": web, "idle": {"image": UNUSED, "deploy": {"replicas": 0}}}})


def list_images(node):
    return {tag for image in node.get("/images/json") for tag in image["RepoTags"] or () if "rollout" in tag}


def list_states(manager):
    return [item["State"] for item in reversed(manager.get(f"/shoal/stacks/{STACK}/deployments"))]


def test_old_images_are_removed_and_a_failed_commit_is_rolled_back(cluster, manager, archive, tmp_path):
    worker = cluster.daemons["w1"]
    for node in (manager, worker):
        node.import_image(OLD_DIRECTORY, archive, f"LABEL {DIRECTORY_IMAGE_LABEL}={STACK}")
        for number, image in enumerate((OLD_BUILD, LATEST_BUILD, UNUSED, DEPLOYED)):
            node.import_image(image, archive, f"LABEL {STACK_LABEL}={STACK}", f"ENV PATH=/bin BUILD={number}")
    repository = Repository(tmp_path)
    repository.push("First", stack__yml=stack_file(FOREVER))
    try:
        with serve_repository(repository, host=cluster.client("git")):
            manager.shoal(
                "stack", "deploy", "--every", "0s", "--git", f"{repository.url}#main:stack.yml", STACK
            )
            wait_until(
                lambda: list_images(manager) == list_images(worker) == {DEPLOYED, UNUSED, LATEST_BUILD},
                what="only the old images are removed",
            )
            broken = repository.push("Broken", stack__yml=stack_file(["sh", "-c", "exit 3"]))
            manager.shoal("stack", "sync", "--detach", STACK)
            wait_until(
                lambda: list_states(manager)[-2:] == ["failed", "successful"], what="it is rolled back"
            )
        assert list_states(manager) == ["successful", "failed", "successful"]
        service = manager.get(f"/services/{STACK}_web")
        assert service["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"][:2] == ["sh", "-c"]
        assert "sleep" in service["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"][2]
        assert mentions(manager.shoal("stack", "ls"), broken[:7], f"{STACK}_web")
    finally:
        manager.shoal("stack", "rm", STACK)
        cluster.lab.remove("git")
