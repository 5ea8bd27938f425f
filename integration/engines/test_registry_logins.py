"""A saved login survives users who have none, can be renewed, and reaches only its own registry."""

import json
import os
import uuid
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed, output
from testkit.forked_cli import shoal
from testkit.git_server import Repository, serve_repository
from testkit.images import saved_image
from testkit.registry import (
    OTHER_PASSWORD,
    OTHER_REGISTRY,
    PASSWORD,
    REGISTRY,
    USER,
    log_in,
    push,
    serve_registry,
)
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
APP, PUBLIC, TOOL = (
    f"{REGISTRY}/private/login-app:1",
    f"{REGISTRY}/login-public:1",
    f"{OTHER_REGISTRY}/login-tool:1",
)
OWN = {REGISTRY: PASSWORD}
BOTH = {**OWN, OTHER_REGISTRY: OTHER_PASSWORD}
SERVICE = "logins_web"


class Project:
    """A project whose service runs on w1. Its images are new, so w1 must pull them."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.manager, self.worker, self.directory = cluster.daemons["m1"], cluster.daemons["w1"], directory
        self.file, self.registry = directory / "app" / "compose.yaml", directory / "registry"
        self.file.parent.mkdir()

    def write(self, *, replicas: int = 1, **keys: Any) -> None:
        deploy = {
            "replicas": replicas,
            "placement": {"constraints": ["node.hostname==w1"]},
            "update_config": {"monitor": "100ms"},
        }
        web = {"command": "sh -c 'echo serving; sleep 1000'", "stop_grace_period": "0s", "deploy": deploy}
        self.file.write_text(json.dumps({"name": "logins", "services": {"web": {**web, **keys}}}))

    def run(self, passwords: Mapping[str, str], *words: str) -> str:
        return self.manager.shoal("--config", str(log_in(self.directory / "client", passwords)), *words)

    def up(self, passwords: Mapping[str, str]) -> str:
        return self.run(passwords, "up", "-d", "--yes", "-f", str(self.file))

    def check_starts(self) -> None:
        self.run({}, "service", "scale", "--detach", f"{SERVICE}=1")
        wait_until(lambda: "serving" in self.manager.docker("service", "logs", SERVICE), what="it serves")

    def check_received_only(self, passwords: Mapping[str, str]) -> None:
        received = set((self.registry / "logins.log").read_text().splitlines())
        assert received <= {f"{registry} {USER}:{password}" for registry, password in passwords.items()}


@pytest.fixture
def project(cluster: Cluster, tmp_path: Path) -> Iterator[Project]:
    project = Project(cluster, tmp_path)
    # Any manager can be the leader, which checks the images of a rollback.
    with serve_registry([daemon.host for daemon in cluster.daemons.values()], project.registry):
        for image in (APP, PUBLIC, TOOL):
            archive = saved_image(tmp_path, "any", {"Env": ["PATH=/bin", f"BUILD={uuid.uuid4()}"]})
            push(project.manager.host, archive, image.partition("/")[2])
        yield project
        project.run({}, "down", "-p", "logins")
    for daemon in (project.manager, project.worker):
        rows = daemon.engine("images", "--format", "{{.ID}} {{.Repository}}").splitlines()
        for image in {row.split()[0] for row in rows if "/login-" in row}:
            with suppress(CommandFailed):  # its container may still be being removed
                daemon.engine("rmi", "-f", image)


def test_missing_or_expired_login_does_not_replace_the_saved_one(project: Project) -> None:
    project.write(image=APP, replicas=0)
    project.up(OWN)
    project.write(image=APP, replicas=0, environment=["CHANGED=1"])
    project.up({})
    assert not mentions(project.up({REGISTRY: "expired"}), "new login")
    update = ("service", "update", "--detach", "--with-registry-auth", SERVICE)
    project.run({}, *update)
    project.manager.docker("--config", str(project.directory / "client"), *update)
    project.check_starts()


def test_unchanged_up_saves_a_renewed_login_from_a_helper(project: Project) -> None:
    password, helper = project.registry / "password", project.directory / "docker-credential-test"
    helper.write_text(f"""#!/bin/sh\nprintf '{{"Username": "{USER}", "Secret": "%s"}}' $(cat {password})\n""")
    helper.chmod(0o755)
    (project.directory / "config.json").write_text(json.dumps({"credHelpers": {REGISTRY: "test"}}))

    def up() -> str:
        flags = ("-H", project.manager.url, "--config", str(project.directory))
        env = {**os.environ, "PATH": f"{project.directory}:{os.environ['PATH']}"}
        return output(shoal(*flags, "up", "-d", "-f", str(project.file), env=env))

    project.write(image=APP)
    password.write_text("first")
    up()
    assert not mentions(up(), "new login")
    (task,) = project.manager.tasks(SERVICE)
    password.write_text("second")
    printed = up()
    assert mentions(printed, "web", "new login", REGISTRY)
    assert "Revision 1 " in printed
    assert [running["ID"] for running in project.manager.tasks(SERVICE)] == [task["ID"]]

    move = ("--constraint-rm", "node.hostname==w1", "--constraint-add", "node.hostname==m1")
    project.run({}, "service", "update", "--detach", *move, SERVICE)
    wait_until(
        lambda: project.manager.engine("ps", "-q", "--filter", f"name={SERVICE}"), what="it runs on m1"
    )
    project.manager.engine("image", "inspect", task["Spec"]["ContainerSpec"]["Image"])  # pulled, not copied


def test_revoked_login_does_not_block_a_public_image(project: Project) -> None:
    project.write(image=PUBLIC, replicas=0)
    (project.registry / "password").write_text("second")
    project.up(OWN)
    project.check_starts()


def test_colleague_deploys_a_new_tag_with_the_saved_login(project: Project) -> None:
    project.write(image=APP, replicas=0)
    project.up(OWN)
    archive = saved_image(project.directory, "any", {"Env": ["PATH=/bin", f"BUILD={uuid.uuid4()}"]})
    push(project.manager.host, archive, "private/login-app:2")
    project.write(image=f"{REGISTRY}/private/login-app:2", replicas=0)
    (project.directory / "config.json").write_text(json.dumps({"credsStore": "missing.exe"}))
    project.manager.shoal("--config", str(project.directory), "up", "-d", "-f", str(project.file))
    project.check_starts()


def test_sync_gets_the_login_of_its_user_and_keeps_it_for_later_commits(project: Project) -> None:
    repository = Repository(project.directory)

    def commit(image: str) -> None:
        project.write(image=image, replicas=0)
        repository.push(image, compose__yaml=project.file.read_text())

    commit(APP)
    with serve_repository(repository, host=project.manager.host):
        sync = ("up", "-p", "logins", "--every", "0s", "--git", f"{repository.url}#main:compose.yaml")
        project.run(BOTH, *sync)
        (project.registry / "password").write_text("second")
        assert mentions(project.run({REGISTRY: "second"}, *sync), "new login")
        archive = saved_image(project.directory, "any", {"Env": ["PATH=/bin", f"BUILD={uuid.uuid4()}"]})
        push(project.manager.host, archive, "private/login-app:2")
        commit(f"{REGISTRY}/private/login-app:2")
        project.run({}, "stack", "sync", "logins")
        project.run({}, "stack", "unfollow", "logins")
    project.check_starts()
    assert OTHER_PASSWORD not in (project.registry / "logins.log").read_text()


def test_hook_and_one_off_container_use_their_own_logins(project: Project) -> None:
    project.write(image=APP, pre_start=[{"image": TOOL, "command": ["true"]}])
    assert "ran" in project.run(
        BOTH, "project", "run", "--file", str(project.file), "--rm", "web", "echo", "ran"
    )
    project.up(BOTH)
    project.check_starts()
    project.check_received_only(BOTH)


def test_login_stays_behind_when_the_image_moves_and_serves_the_rollback(project: Project) -> None:
    project.write(image=APP, replicas=0)
    project.up(OWN)
    project.run({}, "service", "update", "--detach", "--replicas", "1", "--image", TOOL, SERVICE)
    wait_until(lambda: "Rejected" in project.manager.docker("service", "ps", SERVICE), what="the pull fails")
    project.check_received_only(OWN)
    project.run(BOTH, "service", "update", "--detach", "--with-registry-auth", "--replicas", "0", SERVICE)
    project.run({}, "rollback", "-p", "logins", "--to", "1")
    project.check_starts()
    project.check_received_only(BOTH)


def test_built_service_runs_hooks_from_a_registry_and_from_a_node(project: Project, archive: Path) -> None:
    local = "localhost/login-local:1"
    project.manager.import_image(local, archive, "ENV PATH=/bin")
    (project.file.parent / "Dockerfile").write_text(f"FROM {local}\nENV BUILT=1\n")
    hooks = [{"image": image, "command": ["true"]} for image in (TOOL, PUBLIC, local)]
    project.write(build=".", image="localhost/login-built", pre_start=hooks)
    project.up({OTHER_REGISTRY: OTHER_PASSWORD})
    project.check_starts()
    project.check_received_only({OTHER_REGISTRY: OTHER_PASSWORD})
