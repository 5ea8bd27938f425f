"""A rollback says that it restores an old secret, and the current value can be entered again. Real manager."""

import json
from pathlib import Path

import pytest

from manager.diagnostics.checks.services.services import suggest_rollback
from manager.diagnostics.checks.stacks.deployments import suggest_stack_rollback
from shoal.cli import prompts
from shoal.cli.services import outages
from shoal.cli.session import Session
from shoal_common.api.states import Kind
from testkit.assertions import mentions
from tests.unit.shoal.cli import test_redeploy

swarm, shoal = test_redeploy.swarm, test_redeploy.shoal
pytestmark = pytest.mark.slow


def deploy(shoal, name, value, **variables):
    Path("key").write_text(value)
    timing = {"update_config": {"monitor": "100ms"}, "rollback_config": {"monitor": "100ms"}}
    web = {"image": "web", "secrets": ["key"], "environment": variables, "deploy": timing}
    file = {"services": {"web": web}, "secrets": {"key": {"file": "key"}}, "x-shoal": {"rotate": True}}
    Path("compose.yaml").write_text(json.dumps(file))
    shoal(f"stack deploy --detach=false -c compose.yaml {name}")


def get_version_in_use(shoal, name):
    rows = map(json.loads, shoal(f"secret versions --format json {name}_key").splitlines())
    (version,) = (row["Version"] for row in rows if row["Tasks"] != "0")
    return int(version)


@pytest.mark.parametrize("again", ["old1_key key", "--to 2 old2_key"])
def test_current_value_takes_effect_again_after_a_service_rollback(shoal, again):
    name = again.partition("_")[0].split()[-1]
    deploy(shoal, name, "first")
    Path("key").write_text("second")
    shoal(f"secret update {name}_key key")
    assert mentions(shoal(f"service rollback {name}_web"), "old value", f"{name}_key", "version 1")
    assert f"{name}_web was rolled back to version 1" in shoal("secret ls")
    assert f"{name}_web uses version 1" in shoal(f"secret inspect --pretty {name}_key")

    assert "unchanged" not in shoal(f"secret update {again}")
    assert get_version_in_use(shoal, name) == 2
    assert f"{name}_web" not in shoal("secret ls")
    assert "unchanged" in shoal(f"secret update {again}")


def test_deploy_of_the_same_value_leaves_other_stacks_rolled_back(shoal):
    deploy(shoal, "own", "first")
    shoal(
        "service create -d --name guest --secret own_key --update-monitor 100ms --rollback-monitor 100ms web"
    )
    Path("key").write_text("second")
    shoal("secret update own_key key")
    shoal("service rollback guest")
    deploy(shoal, "own", "second", A="1")
    assert "guest was rolled back" in shoal("secret ls")


def test_stack_rollback_names_only_a_secret_that_it_changes(shoal):
    deploy(shoal, "dry", "first")
    deploy(shoal, "dry", "second", A="1")
    deploy(shoal, "dry", "second", A="2")
    assert "old value" not in shoal("stack rollback --dry-run dry")
    assert mentions(shoal("stack rollback --dry-run --to 1 dry"), "old value", "dry_key", "dry_web")


def test_advice_to_roll_back_names_the_replaced_secret(shoal, swarm):
    deploy(shoal, "tip", "first")
    deploy(shoal, "tip", "second", A="1")
    snapshot = swarm.local_snapshot()
    service = snapshot.get_by_name(Kind.SERVICE, "tip_web")
    for advice in (suggest_stack_rollback(snapshot, "tip"), suggest_rollback(snapshot, service)):
        assert mentions(advice.text, "replaced value", "tip_key")


@pytest.mark.parametrize(
    ("name", "command"), [("ask1", "stack rollback ask1"), ("ask2", "service rollback ask2_web")]
)
def test_rollback_asks_first_on_a_terminal(shoal, monkeypatch, name, command):
    deploy(shoal, name, "first")
    deploy(shoal, name, "second")
    questions, answers = [], [False, True]
    with monkeypatch.context() as terminal:
        terminal.setattr(outages, "has_keyboard", lambda _: True)
        terminal.setattr(Session, "is_terminal", True)
        terminal.setattr(prompts, "ask", lambda _, question: questions.append(question) or answers.pop(0))
        shoal(command, code=1)
        assert mentions(questions[0], "old value", f"{name}_key")
        assert get_version_in_use(shoal, name) == 2
        shoal(command)
    assert get_version_in_use(shoal, name) == 1
