"""In a directory that is tied to its cluster, short names reach the project's containers on another node."""

import os
from pathlib import Path

import pytest

from shoal.client.connection.contexts import Context, ContextStore
from testkit.cluster_rig import Daemon
from testkit.forked_cli import shoal
from testkit.waits import wait_until
from tests.remedies.commands import commands_in

pytestmark = [pytest.mark.root, pytest.mark.engine]
COMPOSE = """
x-shoal: {context: prod}
services:
  db:
    image: shoal-lab
    stop_grace_period: 0s
    command: sh -c 'echo started; exec sleep 1000'
    deploy: {placement: {constraints: [node.hostname == w1]}}
"""


def test_short_names_work_and_advice_can_be_followed(manager: Daemon, tmp_path: Path) -> None:
    def run(line: str, stdin: bytes = b"") -> tuple[int, str]:
        done = shoal(*line.split(), cwd=directory, env=env, stdin=stdin)
        notice = f"Using context prod, selected by {directory}/compose.yaml\n"
        return done.returncode, (done.stdout + done.stderr).decode().replace(notice, "", 1)

    directory, env = tmp_path / "brief", {**os.environ, "DOCKER_CONFIG": str(tmp_path)}
    directory.mkdir()
    (directory / "compose.yaml").write_text(COMPOSE)
    contexts = ContextStore(tmp_path)
    contexts.save(Context("other", f"unix://{tmp_path}/other.sock"), {})
    contexts.use("other")
    assert "shoal context create prod" in run("up -d")[1]
    run(f"context create prod --docker host={manager.url}")
    try:
        assert run("up -d")[0] == 0
        assert run("exec db cat", b"SELECT 1") == (0, "SELECT 1")
        assert run("logs") == run("logs db") == (0, "db-1  | started\n")
        assert "brief_db" in run("service why db")[1]
        (listing,) = commands_in(run("ps")[1])
        assert "brief-db-1" in run(listing.removeprefix("shoal "))[1]
        assert run("history")[1].split()[0] == run("project history")[1].split()[0]
        assert "--to REVISION" in run("rollback 1")[1]
        assert run("rollback --to 1 --dry-run")[0] == 0
        code, error = run("service rm db")
        assert (code, len(manager.tasks("brief_db"))) == (1, 1)
        assert run(commands_in(error)[0].removeprefix("shoal ")) == (0, "brief_db\n")
    finally:
        assert run("down")[0] == 0


def test_advice_reaches_the_selected_cluster_and_project(manager: Daemon, tmp_path: Path) -> None:
    """The directory's own file names another project and an unreachable cluster."""

    def run(line: str) -> str:
        done = shoal(*line.split()[1:], cwd=tmp_path, env={**os.environ, "DOCKER_CONFIG": str(tmp_path)})
        return (done.stdout + done.stderr).decode()

    contexts = ContextStore(tmp_path)
    contexts.save(Context("prod", f"unix://{tmp_path}/prod.sock"), {})
    contexts.save(Context("staging", manager.url), {})
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    (tmp_path / "trial.yaml").write_text(COMPOSE + "    environment: [STAGE=trial]\n")
    selected = "shoal --context staging -f trial.yaml -p trial"
    try:
        (up,) = commands_in(run(f"{selected} exec db true"))
        run(f"{up} -d")
        assert "STAGE=trial" in run(f"{selected} exec -T db env")
        run("shoal --context staging service update --detach --constraint-add node.labels.a==b trial_db")
        (remedy, *_) = wait_until(
            lambda: [
                command
                for command in commands_in(run("shoal --context staging status"))
                if "--constraint-rm node.labels.a==b" in command
            ],
            what="status suggests removing the constraint",
        )
        run(remedy)
        assert "STAGE=trial" in run(f"{selected} exec -T db env")
    finally:
        run(f"{selected} down")
