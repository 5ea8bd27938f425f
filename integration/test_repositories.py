"""A stack follows its repository through broken commits and force-pushes, and always says why it does not run
the newest.

The managers and the API are real; tasks only say that they run.
"""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pyrage
import pytest

from testkit.api_client import ask as request
from testkit.cluster_rig import REPOSITORY
from testkit.forked_cli import shoal
from testkit.git_server import Repository, served
from testkit.netlab import end
from testkit.waits import wait_until

Shoal = Callable[..., str]
STACK = """\
services:
  web: {image: "nginx:%s", secrets: [key]}
secrets: {key: {file: %s}}
"""


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Repository:
    return Repository(tmp_path_factory.mktemp("git"))


@pytest.fixture(scope="module")
def ask() -> Iterator[Shoal]:
    """What `shoal` says, on standard output and, where it fails, on standard error."""
    command = (sys.executable, "-m", "testkit.made_up_swarm", "0", "m1")
    process = subprocess.Popen(
        command, cwd=REPOSITORY, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    )
    assert process.stdout is not None
    try:
        host = process.stdout.readline().split()[-1]

        def ask(*words: str, stdin: bytes = b"") -> str:
            done = shoal("-H", host, *words, stdin=stdin)
            return (done.stdout + (done.stderr if done.returncode else b"")).decode()

        ask.socket = Path(host.removeprefix("unix://"))  # type: ignore[attr-defined]
        yield ask
    finally:
        end(process)
        process.stdout.close()


def test_a_stack_follows_its_repository(repository: Repository, ask: Shoal) -> None:
    key = pyrage.x25519.Identity.generate()
    ask("secret", "create", "token", "-", stdin=b"bob:swordfish\n")
    ask("secret", "create", "age", "-", stdin=f"# public key: {key.to_public()}\n{key}\n".encode())
    (repository.tree / "key.age").write_bytes(pyrage.encrypt(b"hunter2", [key.to_public()]))
    first = repository.push("First", stack__yml=STACK % (1, "key.age"))
    with served(repository, "bob:swordfish"):
        follow = ("stack", "deploy", "--every", "10s", "--git", f"{repository.url}#main:stack.yml", "shop")
        assert "it asks for a deploy key or token" in ask(*follow)
        follow = (*follow, "--git-credential", "token", "--age-key", "age")
        assert ask(*follow) == f"shop runs commit {first[:7]}: First\n"

        broken = repository.push("Broken", stack__yml="services")
        told = f"commit {broken[:7]} is not deployed: /stack.yml:1: top-level object must be a mapping"
        assert told in ask("stack", "sync", "shop")
        assert f"shop does not run commit {broken[:7]}" in ask("status")
        assert "nginx:1" in ask("service", "ls")

        second = repository.push("Second", stack__yml=STACK % (2, "key"), key="swordfish")
        wait_until(
            lambda: second[:7] in ask("stack", "ls"), what="the next good commit runs without being asked for"
        )
        assert "All is well" in ask("status")
        assert len(ask("secret", "versions", "shop_key").splitlines()) == 3, "the secret has new data"

        repository.git("reset", "--quiet", "--hard", first)
        repository.git("push", "--quiet", "--force", str(repository.bare), "HEAD:main")
        wait_until(
            lambda: f"commit {first[:7]} is not deployed: the branch went back to it" in ask("stack", "ls"),
            what="it is older",
        )
        assert "nginx:2" in ask("service", "ls")
        assert ask("stack", "sync", "shop") == f"shop runs commit {first[:7]}: First\n"

    broken = repository.push("Broken again", stack__yml="services")
    with served(repository, "bob:swordfish"):
        ask("stack", "sync", "shop")
    told = ask("stack", "sync", "shop")
    assert "its repository cannot be read" in told
    assert f"commit {broken[:7]} is not deployed" in told, "the one does not hide the other"
    assert "shop cannot read its repository" in ask("status")
    third = repository.push("Third", stack__yml=STACK % (3, "key"), key="x")
    with served(repository, "bob:swordfish"):
        assert ask("stack", "sync", "shop") == f"shop runs commit {third[:7]}: Third\n"
        ask("stack", "pause", "shop")
        assert "paused by root on m1" in ask("stack", "ls")
        ask("stack", "unpause", "shop")
        assert "paused" not in ask("stack", "ls")
        empty = repository.push("A merge went wrong", stack__yml="services: {}")
        wait_until(
            lambda: f"{empty[:7]} is not deployed: it contains none" in ask("stack", "ls"),
            what="it would remove all",
        )
        assert "it contains none" in ask(*follow, "--every", "0s"), "another option is no wish to lose all"
        lost = repository.push("And again", stack__yml="services: {}")
        assert f"{lost[:7]} is not deployed: it contains none" in ask("stack", "sync", "shop")
        assert "nginx:3" in ask("service", "ls")
        assert ask("stack", "sync", "shop") == f"shop runs commit {lost[:7]}: And again\n", "now it is meant"
    ask("stack", "rm", "shop")
    assert ask("stack", "ls").split() == ["NAME", "SERVICES"]


def test_a_push_during_a_check_is_deployed_by_its_own_webhook(repository: Repository, ask: Shoal) -> None:
    ask("secret", "create", "hook", "-", stdin=b"sesame\n")
    pushed = [repository.push("First", stack__yml="services: {web: {image: 'nginx:1'}}")]

    def call() -> int:
        socket: Path = ask.socket  # type: ignore[attr-defined]
        return request(socket, "POST", "/stacks/hooked", {}, headers={"X-Gitlab-Token": "sesame"}).status

    def push(path: str) -> None:
        """Push once more while the swarm fetches the second commit."""
        if path.endswith("/git-upload-pack") and len(pushed) == 2:
            pushed.append(
                repository.push(
                    "Third", stack__yml="services: {web: {image: 'nginx:3', environment: {URL: $URL}}}"
                )
            )
            assert call() == 204

    with served(repository, asked=push):
        moved = repository.url.removesuffix(".git")
        follow = (
            "stack",
            "deploy",
            "--webhook",
            "hook",
            "--every",
            "0s",
            "--git",
            f"{moved}#main:stack.yml",
            "hooked",
        )
        assert ask(*follow) == f"hooked runs commit {pushed[0][:7]}: First\n", (
            "git follows the server to the new address"
        )
        pushed.append(repository.push("Second", stack__yml="services: {web: {image: 'nginx:2'}}"))
        assert call() == 204
        wait_until(
            lambda: len(pushed) == 3 and pushed[2][:7] in ask("stack", "ls"), what="the last push runs"
        )
        told = ask("status")  # before the server ends, as the last webhook may still have it read
    assert "All is well" in told
    assert "variable URL is not set" in told, "nobody sits at a terminal"


def test_a_commit_of_a_compose_project_is_planned_by_its_rules(tmp_path: Path, ask: Shoal) -> None:
    repository = Repository(tmp_path)
    web = "{image: 'nginx:${TAG-1}', container_name: front, volumes: ['./conf:/conf:ro']}"
    repository.push("Build", compose__yaml="services: {web: {build: .}}")
    with served(repository):
        follow = ("up", "--git", f"{repository.url}#main:compose.yaml", "--project-name", "pshop")
        assert ask(*follow, "--dry-run") == "Would build web\n+ network  default\n+ service  web\n"
        assert "pshop" not in ask("stack", "ls")
        repository.push("First", compose__yaml=f"services: {{web: {web}}}", conf="a")
        # No registry is in reach, and Compose starts nothing whose image is missing.
        assert "services.web.image: there is no image nginx:2" in ask(*follow, "--env", "TAG=2")
        repository.push("Host", compose__yaml="services: {web: {build: /etc}}")
        assert "services.web.build: /etc is not in the repository" in ask("stack", "sync", "pshop")
    ask("stack", "rm", "pshop")


def test_a_stack_that_follows_no_more_keeps_its_services_and_its_file(tmp_path: Path, ask: Shoal) -> None:
    repository = Repository(tmp_path)
    first = repository.push("First", stack__yml=STACK % (1, "key"), key="x")
    with served(repository):
        address = f"{repository.url}#main:stack.yml"
        assert "+ service free_web" in ask("stack", "deploy", "--dry-run", "--git", address, "free")
        assert "free" not in ask("stack", "ls")
        ask("stack", "deploy", "--git", address, "free")
        assert first[:7] in ask("stack", "ls")
        assert ask("stack", "unfollow", "free") == "free\n"
        assert ["free", "1"] in [line.split() for line in ask("stack", "ls").splitlines()]
        assert "secrets: [key]" in ask("stack", "config", "--deployed", "free")
        assert "follows no repository" in ask("stack", "sync", "free")
    ask("stack", "rm", "free")


def test_a_user_name_and_a_dot_path_work_and_unfollow_leaves_no_password_unnoticed(
    tmp_path: Path, ask: Shoal
) -> None:
    repository = Repository(tmp_path)
    (repository.tree / "shop").mkdir()
    repository.push("First", **{"shop/stack.yml": "services: {web: {image: 'nginx:1'}}"})
    label = "com.docker.stack.namespace=mine"
    ask("secret", "create", "--label", label, "mine_repository", "-", stdin=b"word")  # as the console does
    ask("secret", "create", "mine-hook", "-", stdin=b"hook")
    with served(repository, "ann:word"):
        address = f"{repository.url.replace('://', '://ann@')}#main:./shop//stack.yml"
        secrets = ("--git-credential", "mine_repository", "--webhook", "mine-hook")
        assert "mine runs commit" in ask("stack", "deploy", *secrets, "--git", address, "mine")
    done = shoal("-H", f"unix://{ask.socket}", "stack", "unfollow", "mine")  # type: ignore[attr-defined]
    assert done.stderr.decode().endswith("shoal secret rm mine-hook\n")
    assert "mine_repository" not in done.stderr.decode() + ask("secret", "ls")
    assert ask("secret", "rm", "mine-hook") == "mine-hook\n"
    ask("stack", "rm", "mine")
