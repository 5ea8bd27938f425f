"""A rollback brings back the containers, secret data and services of an earlier revision."""

import json
from urllib.parse import quote

import pytest

from testkit import forked_cli
from testkit.assertions import mentions
from testkit.commands import output
from testkit.images import FOREVER
from testkit.netlab import IMAGE
from tests.remedies.commands import commands_in

pytestmark = [pytest.mark.root, pytest.mark.engine]

STACK = "revisions"


@pytest.mark.soak
def test_history_status_and_rollback(cluster, manager, tmp_path):
    def deploy(version, *names):
        timing = {"monitor": "500ms", "parallelism": 0}
        service = {
            "image": IMAGE,
            "command": FOREVER,
            "stop_grace_period": "0s",
            "environment": {"VERSION": f"env-{version}"},
            "secrets": ["key"],
            "deploy": {"update_config": timing, "rollback_config": timing},
        }
        secrets = {"key": {"file": "key", "x-shoal": {"rotate": True}}}
        (tmp_path / "key").write_text(f"secret-{version}")
        file = tmp_path / "stack.yml"
        file.write_text(json.dumps({"services": dict.fromkeys(names, service), "secrets": secrets}))
        manager.shoal("stack", "deploy", "--prune", "--resolve-image", "never", "-c", str(file), STACK)
        other.shoal("stack", "status", "--wait", STACK)

    other = cluster.daemons["m2"]
    try:
        deploy(1, "web", "pruned")
        deploy(2, "web", "added")
        diff = other.shoal("stack", "history", "--revision", "2", STACK)
        assert all(mentions(diff, term) for term in (f"{STACK}_added", f"{STACK}_pruned", "VERSION"))
        assert "env-" not in diff

        other.shoal("stack", "rollback", STACK)
        assert len(manager.get(f"/services?filters={quote(json.dumps({'name': [STACK]}))}")) == 2
        for name in ("web", "pruned"):
            (task,) = manager.wait_running(f"{STACK}_{name}", 1)
            container = task["Status"]["ContainerStatus"]["ContainerID"]
            values = manager.shoal("exec", container, "sh", "-c", "echo $VERSION; cat /run/secrets/key")
            assert values.split() == ["env-1", "secret-1"]
        assert "env-1" in manager.shoal("stack", "config", "--deployed", STACK)
        history = manager.get(f"/shoal/stacks/{STACK}/deployments")
        assert [(row["State"], row["RolledBackTo"]) for row in history] == [
            ("successful", 1),
            ("successful", 0),
            ("successful", 0),
        ]
        assert history[0]["Author"].endswith(" on m2")
    finally:
        manager.shoal("stack", "rm", STACK)


def test_recommended_rollback_restores_a_project_from_any_directory(manager, tmp_path):
    def up(version, command):
        service = {
            "image": IMAGE,
            "command": command,
            "environment": {"VERSION": version},
            "stop_grace_period": "0s",
        }
        service["deploy"] = {"rollback_config": {"monitor": "500ms"}}
        (tmp_path / "compose.yaml").write_text(json.dumps({"services": {"web": service}}))
        return forked_cli.shoal("-H", manager.url, "up", "-d", "-p", "advised", cwd=tmp_path)

    try:
        output(up("v1", FOREVER))
        (command,) = (text for text in commands_in(up("v2", "missing").stderr.decode()) if "rollback" in text)
        assert command.split() == ["shoal", "rollback", "-p", "advised"]
        assert mentions(manager.shoal(*command.split()[1:]), "a rollback to 1", "live")
        assert manager.shoal(
            "project", "-p", "advised", "exec", "-T", "web", "sh", "-c", "echo $VERSION"
        ).split() == ["v1"]
        assert mentions(manager.shoal("project", "history", "-p", "advised"), "VERSION", "rolled back")
        assert mentions(
            manager.shoal("project", "history", "-p", "advised", "--revision", "2"), "command", "missing"
        )
    finally:
        manager.shoal("down", "-p", "advised")
