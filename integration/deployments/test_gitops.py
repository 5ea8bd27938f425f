"""A stack follows its repository through broken commits and force-pushes, and always says why it does not run
the newest.

The managers and the API are real; tasks only say that they run.
"""

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pyrage
import pytest

from testkit.api_client import get
from testkit.api_client import send_request as request
from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY
from testkit.forked_cli import shoal
from testkit.git_server import Repository, serve_repository
from testkit.inventory.team_routes import REQUIRED_ROLES
from testkit.netlab import terminate_process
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
    command = (sys.executable, "-m", "testkit.fakes.fake_swarm", "0", "m1")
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
        terminate_process(process)
        process.stdout.close()


def is_deployed(output: str, stack: str, commit: str, subject: str) -> bool:
    """Return True if the output is just the line that reports this commit as deployed."""
    return len(output.splitlines()) == 1 and mentions(output, stack, commit[:7], subject)


def test_a_stack_follows_its_repository(repository: Repository, ask: Shoal) -> None:
    key = pyrage.x25519.Identity.generate()
    ask("secret", "create", "token", "-", stdin=b"bob:swordfish\n")
    ask("secret", "create", "age", "-", stdin=f"# public key: {key.to_public()}\n{key}\n".encode())
    (repository.tree / "key.age").write_bytes(pyrage.encrypt(b"hunter2", [key.to_public()]))
    first = repository.push("First", stack__yml=STACK % (1, "key.age"))
    with serve_repository(repository, "bob:swordfish"):
        follow = ("stack", "deploy", "--every", "10s", "--git", f"{repository.url}#main:stack.yml", "shop")
        assert mentions(ask(*follow), "authentication required")
        follow = (*follow, "--git-credential", "token", "--age-key", "age")
        assert is_deployed(ask(*follow), "shop", first, "First")

        broken = repository.push("Broken", stack__yml="services")
        assert mentions(
            ask("stack", "sync", "shop"), broken[:7], "/stack.yml:1: top-level object must be a mapping"
        )
        assert mentions(ask("status"), "shop", broken[:7])
        assert "nginx:1" in ask("service", "ls")

        second = repository.push("Second", stack__yml=STACK % (2, "key"), key="swordfish")
        wait_until(
            lambda: second[:7] in ask("stack", "ls"),
            what="the next good commit runs without being asked for",
            every=2,
        )
        assert get(ask.socket, "/shoal/status")["Troubles"] == []
        assert len(ask("secret", "versions", "shop_key").splitlines()) == 3, "the secret has new data"

        repository.git("reset", "--quiet", "--hard", first)
        repository.git("push", "--quiet", "--force", str(repository.bare), "HEAD:main")
        wait_until(
            lambda: mentions(ask("stack", "ls"), first[:7], "older", second[:7]),
            what="it is older",
            every=2,
        )
        assert "nginx:2" in ask("service", "ls")
        assert is_deployed(ask("stack", "sync", "shop"), "shop", first, "First")

    broken = repository.push("Broken again", stack__yml="services")
    with serve_repository(repository, "bob:swordfish"):
        ask("stack", "sync", "shop")
    told = ask("stack", "sync", "shop")
    assert mentions(told, "repository", "cannot")
    assert mentions(told, broken[:7], "stack.yml"), "the one does not hide the other"
    assert "stack_repository_unreachable" in [
        one["Code"] for one in get(ask.socket, "/shoal/status")["Troubles"]
    ]
    third = repository.push("Third", stack__yml=STACK % (3, "key"), key="x")
    with serve_repository(repository, "bob:swordfish"):
        assert ask("stack", "sync", "shop") == f"shop is synced to commit {third[:7]}: Third\n"
        ask("stack", "pause", "shop")
        assert b"stack unpause shop" in shoal("-H", f"unix://{ask.socket}", *follow, "--every", "11s").stderr
        user = "root" if os.getuid() == 0 else f"user {os.getuid()}"
        assert f"paused by {user} on m1" in ask("stack", "ls")
        ask("stack", "unpause", "shop")
        assert "paused" not in ask("stack", "ls")
        empty = repository.push("A merge went wrong", stack__yml="services: {}")
        wait_until(
            lambda: mentions(ask("stack", "ls"), empty[:7], "shoal stack sync shop"),
            what="it would remove all",
            every=2,
        )
        assert mentions(ask(*follow, "--every", "0s"), "shoal stack sync shop"), (
            "another option is no wish to lose all"
        )
        lost = repository.push("And again", stack__yml="services: {}")
        assert mentions(ask("stack", "sync", "shop"), lost[:7], "shoal stack sync shop")
        assert "nginx:3" in ask("service", "ls")
        assert is_deployed(ask("stack", "sync", "shop"), "shop", lost, "And again"), "now it is meant"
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

    with serve_repository(repository, on_request=push):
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
        assert is_deployed(ask(*follow), "hooked", pushed[0], "First"), (
            "git follows the server to the new address"
        )
        pushed.append(repository.push("Second", stack__yml="services: {web: {image: 'nginx:2'}}"))
        assert call() == 204
        wait_until(
            lambda: len(pushed) == 3 and pushed[2][:7] in ask("stack", "ls"), what="the last push runs"
        )
        # Before the server stops, because the last webhook may still trigger a fetch.
        assert get(ask.socket, "/shoal/status")["Troubles"] == []
        told = ask("status")
    assert mentions(told, "URL", "not set"), "nobody sits at a terminal"


@pytest.mark.soak
def test_a_commit_of_a_compose_project_is_planned_by_its_rules(tmp_path: Path, ask: Shoal) -> None:
    repository = Repository(tmp_path)
    web = "{image: 'nginx:${TAG-1}', container_name: front, volumes: ['./conf:/conf:ro']}"
    repository.push("Build", compose__yaml="services: {web: {build: .}}")
    with serve_repository(repository):
        follow = ("up", "--git", f"{repository.url}#main:compose.yaml", "--project-name", "pshop")
        assert ask(*follow, "--dry-run") == "Would build web\n+ network  default\n+ service  web\n"
        assert "pshop" not in ask("stack", "ls")
        repository.push("First", compose__yaml=f"services: {{web: {web}}}", conf="a")
        # No registry is in reach, and Compose starts nothing whose image is missing.
        assert mentions(ask(*follow, "--env", "TAG=2"), "services.web.image", "nginx:2")
        repository.push("Host", compose__yaml="services: {web: {build: /etc}}")
        assert mentions(ask("stack", "sync", "pshop"), "services.web.build", "/etc", "repository")
    ask("stack", "rm", "pshop")


def test_a_stack_that_follows_no_more_keeps_its_services_and_its_file(tmp_path: Path, ask: Shoal) -> None:
    repository = Repository(tmp_path)
    first = repository.push("First", stack__yml=STACK % (1, "key"), key="x")
    with serve_repository(repository):
        address = f"{repository.url}#main:stack.yml"
        assert "+ service free_web" in ask("stack", "deploy", "--dry-run", "--git", address, "free")
        assert "free" not in ask("stack", "ls")
        ask("stack", "deploy", "--git", address, "free")
        assert first[:7] in ask("stack", "ls")
        repository.push("Mount", stack__yml="services: {web: {image: 'nginx:1', volumes: ['.:/app']}}")
        assert mentions(ask("stack", "sync", "free"), "services.web.volumes.0", "configs", "shoal up --git")
        assert "/app" not in ask("service", "inspect", "free_web")
        assert ask("stack", "unfollow", "free") == "free\n"
        assert ["free", "1"] in [line.split() for line in ask("stack", "ls").splitlines()]
        assert "secrets: [key]" in ask("stack", "config", "--deployed", "free")
        assert mentions(ask("stack", "sync", "free"), "free", "shoal stack deploy --git")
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
    with serve_repository(repository, "ann:word"):
        address = f"{repository.url.replace('://', '://ann@')}#main:./shop//stack.yml"
        secrets = ("--git-credential", "mine_repository", "--webhook", "mine-hook")
        assert mentions(ask("stack", "deploy", *secrets, "--git", address, "mine"), "mine", "commit")
    done = shoal("-H", f"unix://{ask.socket}", "stack", "unfollow", "mine")  # type: ignore[attr-defined]
    assert done.stderr.decode().endswith("`shoal secret rm mine-hook`\n")
    assert "mine_repository" not in done.stderr.decode() + ask("secret", "ls")
    assert ask("secret", "rm", "mine-hook") == "mine-hook\n"
    ask("stack", "rm", "mine")


@pytest.mark.soak
def test_rollback_skips_the_abandoned_commit(repository: Repository, ask: Shoal) -> None:
    timing = "{update_config: {monitor: 100ms}, rollback_config: {monitor: 100ms}}"
    file = "services: {web: {image: 'localhost/web:%d', deploy: " + timing + "}}"
    first = repository.push("First", stack__yml=file % 1)
    with serve_repository(repository):
        ask("stack", "deploy", "--every", "0s", "--git", f"{repository.url}#main:stack.yml", "undo")
        assert mentions(ask("stack", "status", "--wait", "undo"), "successful")
        second = repository.push("Second", stack__yml=file % 2)
        ask("stack", "sync", "undo")
        assert mentions(ask("stack", "rollback", "undo"), "rollback", "successful")
        assert mentions(ask("service", "ls"), "undo_web", "localhost/web:1")
        (state,) = (row["Repository"] for row in get(ask.socket, "/shoal/stacks") if row["Name"] == "undo")
        assert (state["Runs"]["ID"], state["Refused"]["ID"]) == (first, second)

        assert is_deployed(ask("stack", "sync", "undo"), "undo", second, "Second")
        ask("stack", "unfollow", "undo")
    commits = ask("stack", "history", "--format", "{{.Commit}}", "undo").split()
    assert commits == [commit[:7] for commit in (second, first, second, first)]
    ask("stack", "rm", "undo")


def test_sync_undoes_changes_made_since_the_commit(tmp_path: Path, ask: Shoal) -> None:
    repository = Repository(tmp_path)
    timing = "deploy: {update_config: {monitor: 100ms}}"
    file = (
        "services: {web: {image: 'localhost/web:%d', "
        + timing
        + "}, db: {image: localhost/db, "
        + timing
        + "}}"
    )
    repository.push("First", stack__yml=file % 1)
    (tmp_path / "local.yml").write_text(file % 2)
    with serve_repository(repository):
        follow = ("stack", "deploy", "--every", "0s", "--git", f"{repository.url}#main:stack.yml", "back")
        sync = ("stack", "sync", "back")
        ask(*follow)
        for change, repair in (
            (("stack", "deploy", "-c", str(tmp_path / "local.yml"), "back"), sync),
            (("service", "update", "--detach", "--image", "localhost/web:2", "back_web"), follow),
            (("service", "rm", "back_web"), sync),
        ):
            ask(*change)
            assert "localhost/web:1" not in ask("service", "ls")
            ask(*repair)
            assert "localhost/web:1" in ask("service", "ls"), change
        history = ask("stack", "history", "--quiet", "back")
        ask(*follow)
        assert ask("stack", "history", "--quiet", "back") == history
    ask("stack", "rm", "back")


def test_sync_of_a_running_stack_is_not_stored_unchecked(tmp_path: Path, ask: Shoal) -> None:
    repository = Repository(tmp_path)
    repository.push("First", stack__yml="services: {web: {image: nginx}}")
    ask("stack", "deploy", "-c", str(repository.tree / "stack.yml"), "unchecked")
    with serve_repository(repository):
        output = ask("stack", "deploy", "--git", f"{repository.url}#main:later.yml", "unchecked")
        assert mentions(output, "later.yml", "nothing was changed")
        assert "not synced" in ask("stack", "sync", "unchecked")


def test_no_response_contains_a_secret_variable(tmp_path: Path, ask: Shoal) -> None:
    """Neither a deployed commit nor one whose error quotes the value reveals it, on any route for members."""
    repository = Repository(tmp_path)
    file = (
        "{services: {web: {image: 'localhost/web:${TAG}', secrets: [s]%s}}, secrets: {s: {environment: S}}}"
    )
    repository.push("First", compose__yaml=file % "")
    with serve_repository(repository):
        source = ("--git", f"{repository.url}#main:compose.yaml", "--every", "0s")
        output = ask("stack", "deploy", *source, "--env", "S=marker", "--env", "TAG=1.2.3", "quiet")
        assert mentions(ask("service", "ls"), "quiet_web", "localhost/web:1.2.3"), output
        repository.push("Broken", compose__yaml=file % ", ports: ['${S}']")
        assert "${S}" in ask("stack", "sync", "quiet")

    names = {"stacks": "quiet", "services": "quiet_web", "secrets": "quiet_s", "deployments": "1"}
    queries = {
        "/events": f"since=1&until={int(time.time()) + 1}",
        "/shoal/stacks": "history=quiet",
        "/shoal/stacks/{name}/file": "services=true",
    }
    for method, route in REQUIRED_ROLES:
        if method == "GET" and not route.endswith(("/logs", "/stats")):
            path = re.sub(r"(\w+)/\{.*?\}", lambda match: f"{match[1]}/{names.get(match[1], 'x')}", route)
            assert "marker" not in str(request(ask.socket, "GET", f"{path}?{queries.get(route, '')}").body), (
                path
            )

    stored = get(ask.socket, "/shoal/stacks/quiet/file?services=true")
    assert stored["WithheldVariables"] == ["S"]
    ask("stack", "rm", "quiet")
    (warning,) = request(ask.socket, "POST", "/shoal/stacks/quiet/file", stored).body["Warnings"]
    assert mentions(warning, repository.url, "S")
    assert get(ask.socket, "/shoal/stacks/quiet/file?services=true")["Following"] is None
    ask("stack", "rm", "quiet")


def test_a_commit_that_abandons_a_volume_is_confirmed_from_a_checkout(tmp_path: Path, ask: Shoal) -> None:
    text = "services: {db: {image: nginx, volumes: ['%s:/data']}}\nvolumes: {%s: {x-shoal: {sticky: true}}}"
    repository = Repository(tmp_path)
    repository.push("First", stack__yml=text % ("old", "old"))
    with serve_repository(repository):
        ask("stack", "deploy", "--git", f"{repository.url}#main:stack.yml", "kept")
        wait_until(lambda: "1/1" in ask("service", "ls", "-f", "name=kept_db"), what="the volume is used")
        renamed = repository.push("Renamed", stack__yml=text % ("new", "new"))
        for _ in range(2):
            assert mentions(ask("stack", "sync", "kept"), "kept_old", "--yes")
        ask("stack", "deploy", "--yes", "-c", str(repository.tree / "stack.yml"), "kept")
        assert is_deployed(ask("stack", "sync", "kept"), "kept", renamed, "Renamed")
    ask("stack", "rm", "kept")
