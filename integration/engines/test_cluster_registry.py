"""A service whose image is in a private registry: its credentials travel with it to the node that pulls, and
without them it says why.

The registry is reachable from two nodes.
"""

import base64
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import docker
import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed, run
from testkit.host_state import files_with
from testkit.images import saved_image
from testkit.registry import PASSWORD, REGISTRY, USER, push, serve_registry
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
PRIVATE = f"{REGISTRY}/private/app:1"
ON_W1 = (
    "--detach",
    "--stop-grace-period",
    "0s",
    "--restart-delay",
    "200ms",
    "--constraint",
    "node.hostname==w1",
)


@pytest.fixture(scope="module")
def home(cluster: Cluster) -> Iterator[Path]:
    """A client's folder, logged in at the registry, which holds `PRIVATE`."""
    place = Path(tempfile.mkdtemp(prefix="shoal-registry-"))
    manager = cluster.daemons["m1"]
    with serve_registry([cluster.daemons[name].host for name in ("m1", "w1")], place):
        with_config(manager, place, "login", "-u", USER, "-p", PASSWORD, REGISTRY)
        push(manager.host, saved_image(place, "any", {"Env": ["PATH=/bin"]}), "private/app:1")
        yield place
    shutil.rmtree(place, ignore_errors=True)


@pytest.fixture(autouse=True)
def clean(home: Path, cluster: Cluster) -> Iterator[None]:
    yield
    manager, worker = cluster.daemons["m1"], cluster.daemons["w1"]
    manager.remove_services()
    for image in worker.docker("images", "-q", "--filter", f"reference={REGISTRY}/private/app").split():
        worker.engine("rmi", "-f", image)
    worker.engine("image", "prune", "-f")


def with_config(daemon: Daemon, folder: Path, *words: str) -> str:
    """The stock CLI with a folder of credentials of its own."""
    return run(
        ("docker", "--config", str(folder), "-H", daemon.url, *words),
        env={**os.environ, "DOCKER_CONFIG": str(folder)},
    )


def rejected(manager: Daemon, service: str) -> str:
    """Why its task was, once it was."""

    def rows() -> list[str]:
        shown = manager.docker(
            "service", "ps", "--no-trunc", "--format", "{{.CurrentState}}|{{.Error}}", service
        ).splitlines()
        return [row for row in shown if row.startswith("Rejected")]

    listed = wait_until(rows, what=f"a task of {service} is rejected")
    return str(listed[0])


def test_the_credentials_of_who_created_it_pull_the_image(
    cluster: Cluster, manager: Daemon, home: Path
) -> None:
    with_config(
        manager,
        home,
        "service",
        "create",
        "--with-registry-auth",
        "--name",
        "app",
        *ON_W1,
        PRIVATE,
        "sleep",
        "1000",
    )
    (task,) = manager.wait_running("app", 1)
    image = task["Spec"]["ContainerSpec"]["Image"]
    assert image.startswith(f"{PRIVATE}@sha256:"), "the tag was resolved with the same credentials"
    inspected = manager.docker("service", "inspect", "app")
    assert PASSWORD not in inspected
    assert "auth" not in inspected.lower()
    for daemon in cluster.daemons.values():
        found = files_with(daemon.folder / "data" / "swarm", base64.b64encode(f"{USER}:{PASSWORD}".encode()))
        assert found == [], "credentials lie on a disk in the clear"


def test_without_credentials_it_is_rejected_and_says_why_until_it_is_given_some(
    manager: Daemon, home: Path, tmp_path: Path
) -> None:
    with_config(manager, tmp_path, "service", "create", "--name", "app", *ON_W1, PRIVATE, "sleep", "1000")
    said = rejected(manager, "app")
    assert f"Registry denied access: {PRIVATE}" in said
    assert "access denied" in said
    assert mentions(said, "w1")
    with_config(manager, home, "service", "update", "--with-registry-auth", "--detach", "--force", "app")
    manager.wait_running("app", 1)


def test_wrong_credentials_are_said_to_be_wrong(manager: Daemon, home: Path) -> None:
    client = docker.DockerClient(base_url=manager.url)
    try:
        client.api._auth_configs.add_auth(
            REGISTRY, {"username": "user", "password": "zig", "serveraddress": REGISTRY}
        )
        client.services.create(PRIVATE, ["sleep", "1000"], name="app", constraints=["node.hostname==w1"])
    finally:
        client.close()
    reason = rejected(manager, "app").lower()
    assert "registry denied access" in reason
    assert "unauthorized" in reason or "incorrect username or password" in reason


@pytest.mark.soak
def test_docker_py_sends_the_credentials_it_logged_in_with(manager: Daemon, home: Path) -> None:
    client = docker.DockerClient(base_url=manager.url)
    try:
        client.login(USER, PASSWORD, registry=REGISTRY)
        service = client.services.create(
            PRIVATE, ["sleep", "1000"], name="app", constraints=["node.hostname==w1"], stop_grace_period=0
        )
        manager.wait_running("app", 1)
        assert service.remove()
    finally:
        client.close()


def test_an_image_is_built_pushed_and_served_without_dockers_client(
    manager: Daemon, home: Path, tmp_path: Path
) -> None:
    """Its base is in the private registry, and on no node."""
    (tmp_path / "Dockerfile").write_text(
        f"FROM {PRIVATE}\nRUN echo built > /said\nCMD cat /said; sleep 1000\n"
    )
    built = f"{REGISTRY}/private/app:built"

    def shoal(*words: str, stdin: bytes = b"") -> str:
        return manager.shoal("--config", str(tmp_path / "client"), *words, stdin=stdin)

    with pytest.raises(CommandFailed, match="access denied"):
        shoal("pull", PRIVATE)
    assert (
        shoal("login", "-u", USER, "--password-stdin", REGISTRY, stdin=f"{PASSWORD}\n".encode())
        == "Login Succeeded"
    )
    shoal("build", "-t", built, str(tmp_path))
    shoal("push", "-q", built)
    shoal("rmi", "-f", *shoal("images", "-q", f"{REGISTRY}/private/app").split())
    shoal("service", "create", "--with-registry-auth", "--name", "app", *ON_W1, built)
    manager.wait_running("app", 1)
    wait_until(lambda: shoal("logs", "app.1") == "built", what="it serves")
    assert shoal("logout", REGISTRY) == f"Removing login credentials for {REGISTRY}"


@pytest.mark.soak
def test_project_pull_fetches_a_private_image(manager: Daemon, home: Path, tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text(f"name: shop\nservices:\n  app:\n    image: {PRIVATE}\n")
    manager.shoal("--config", str(home), "project", "pull", "-f", str(file))
    assert f"Untagged: {PRIVATE}" in manager.engine("rmi", PRIVATE)


@pytest.mark.soak
def test_a_stack_is_deployed_with_credentials(manager: Daemon, home: Path, tmp_path: Path) -> None:
    file = tmp_path / "stack.yml"
    placement = "{placement: {constraints: [node.hostname==w1]}}"
    file.write_text(
        f"services:\n  app:\n    image: {PRIVATE}\n    command: sleep 1000\n    stop_grace_period: 0s\n   "
        f" deploy: {placement}\n"
    )
    with_config(
        manager, home, "stack", "deploy", "--detach=true", "--with-registry-auth", "-c", str(file), "shop"
    )
    manager.wait_running("shop_app", 1)
    manager.docker("stack", "rm", "shop")


def test_a_tag_that_moved_is_seen_before_the_deploy_that_follows_it(
    manager: Daemon, home: Path, archive: Path, tmp_path: Path
) -> None:
    file = tmp_path / "stack.yml"
    deploy = "{placement: {constraints: [node.hostname==w1]}, update_config: {monitor: 100ms}}"
    file.write_text(
        f"services: {{app: {{image: '{PRIVATE}', command: sleep 1000, stop_grace_period: 0s, deploy: "
        f"{deploy}}}}}"
    )

    def stack(verb: str, *flags: str) -> str:
        return manager.shoal(
            "--config", str(home), "stack", verb, "--with-registry-auth", *flags, "-c", str(file), "moved"
        )

    stack("deploy", "--detach=false", "--quiet")
    assert "0 to update, 0 to remove, 2 unchanged" in stack("diff", "--exit-code")
    manager.import_image(PRIVATE, archive, "ENV PATH=/bin", "ENV NEWER=yes")
    with_config(manager, home, "push", PRIVATE)
    for told in (stack("diff"), stack("deploy", "--dry-run")):
        assert mentions(told, "~ service moved_app", "restarts 1 task")
        assert f"image: {PRIVATE}@sha256:" in told
    assert "1 unchanged" not in stack("diff", "--resolve-image", "changed"), (
        "a deploy with that flag would not ask either"
    )
    stack("deploy", "--detach=false", "--quiet")
    assert "0 to update, 0 to remove, 2 unchanged" in stack("diff", "--exit-code")
    manager.shoal("stack", "rm", "moved")
