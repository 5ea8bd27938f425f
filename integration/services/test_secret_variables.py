"""A secret reaches a task as a variable, and no response or file of Shoal's has its value."""

import json
import sys

import pytest

from testkit.commands import CommandFailed, run
from testkit.engine_choice import is_containerd
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
FIRST, SECOND = "first-{{value}}-7f3a", "second-value-91bc"


@pytest.fixture(scope="module")
def admin(cluster, tmp_path_factory):
    """A manager with a team's stack, whose task runs on w1. A hook fails unless it has the variable too."""
    manager, file = cluster.daemons["m1"], tmp_path_factory.mktemp("vault") / "stack.yml"
    api = {
        "image": "shoal-lab",
        "command": ["sh", "-c", "echo started; exec sleep 1d"],
        "environment": {"PLAIN": "visible"},
        "secrets": ["password"],
        "stop_grace_period": "0s",
        "logging": {"driver": "json-file", "options": {"env": "PLAIN,PASSWORD", "env-regex": ".*"}},
        "deploy": {"placement": {"constraints": ["node.hostname==w1"]}, "update_config": {"monitor": "1ms"}},
        "x-shoal": {
            "secret_env": {"PASSWORD": "password"},
            "files_in_place": True,
            "drain_timeout": "0s",
            "pre_start": [{"command": ["sh", "-c", 'test -n "$$PASSWORD"']}],
        },
    }
    (file.parent / "password").write_text(f"{FIRST}\n")
    file.write_text(json.dumps({"services": {"api": api}, "secrets": {"password": {"file": "password"}}}))
    manager.shoal("team", "create", "vault", "--stack", "vault")
    manager.shoal("stack", "deploy", "-d", "--resolve-image=never", "-c", str(file), "vault")
    manager.wait_running("vault_api", 1)
    yield manager
    manager.shoal("stack", "rm", "vault")
    manager.remove_services()
    manager.shoal("team", "rm", "vault")


def read_variable(manager):
    return manager.shoal("exec", "vault_api", "sh", "-c", 'echo "<$PASSWORD>"')


def test_only_the_task_and_the_engine_have_the_value(cluster, admin):
    (task,) = admin.tasks("vault_api")
    container, node = task["Status"]["ContainerStatus"]["ContainerID"], cluster.daemons["w1"]
    assert read_variable(admin) == f"<{FIRST}>"
    assert admin.shoal("service", "run", "vault_api", "sh", "-c", "echo $PASSWORD") == FIRST
    assert FIRST in node.engine("inspect", container)

    inspections = [cluster.daemons[name].docker("inspect", container) for name in ("m1", "m2", "w1")]
    for role in ("view", "deploy"):
        token = admin.shoal("user", "token", f"vault-{role}", "--team", "vault", "--role", role)
        client = ("env", f"SHOAL_TOKEN={token}", sys.executable, "-m", "shoal.cli.main", "-H", admin.url)
        inspections.append(run((*client, "container", "inspect", container)))
        admin.shoal("user", "rm", f"vault-{role}")
    assert all("PASSWORD=(hidden)" in text and FIRST not in text for text in inspections)
    assert "PLAIN=visible" in inspections[0]
    with pytest.raises(CommandFailed, match="secret variables"):
        admin.docker("top", container, "axe")
    assert "sleep" in admin.docker("top", container, "aux")

    logs = admin.docker("logs", "--details", container)
    assert "PLAIN=visible" in logs or is_containerd()  # which has no log attributes
    assert "PASSWORD" not in logs
    records = [json.dumps(admin.get(path)) for path in ("/services", "/tasks", "/shoal/status")]
    commands = ("audit", "service history vault_api", "stack history vault", "events --since 10m --until 0s")
    records += (admin.shoal(*command.split()) for command in commands)
    assert not any(FIRST in text for text in records)
    files = [path for path in node.folder.rglob("*journal*") if path.is_file()]
    assert any(task["ID"].encode() in path.read_bytes() for path in files)
    assert not any(FIRST.encode() in path.read_bytes() for path in (*files, node.log, admin.log))


def test_new_version_replaces_the_task_unless_it_is_no_valid_value(admin):
    with pytest.raises(CommandFailed, match="null byte") as failure:
        admin.shoal("secret", "update", "vault_password", "-", stdin=b"binary\0data")
    assert "binary" not in failure.value.output
    admin.shoal("secret", "update", "vault_password", "-", stdin=SECOND.encode())
    assert read_variable(admin) == f"<{SECOND}>"

    admin.shoal("service", "rollback", "--detach", "vault_api")
    wait_until(lambda: read_variable(admin) == f"<{FIRST}>", what="the old value is back")
    assert admin.shoal("service", "run", "vault_api", "sh", "-c", "echo $PASSWORD") == FIRST
