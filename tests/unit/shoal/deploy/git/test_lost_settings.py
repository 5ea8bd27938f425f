"""Switching to Git reports the values that came from outside the repository, but not a commit's edits."""

import pytest

from shoal.deploy.git.lost_settings import RunningStack, describe_lost_settings
from shoal.deploy.git.messages import RenderJob
from shoal.deploy.manifest import Policies
from shoal.deploy.render import StackFiles, render_stack
from shoal_common.api.stacks.deployments import DeploymentOptions

SHELL = {"PASS": "swordfish", "TAG": "2"}
JOB = {"stack": "shop", "commit": "c", "path": "compose.yaml", "is_takeover": True}


def render(keys, variables):
    files = {
        "/compose.yaml": f"services:\n  db:\n    image: postgres\n    {keys}\n".encode(),
        "/env": b"EXTRA=db",
    }
    source = StackFiles(["/compose.yaml"], files.__getitem__, "/")
    return render_stack("shop", source, variables, Policies(), DeploymentOptions())


@pytest.mark.parametrize(
    ("before", "after", "dotenv", "explicit", "lost"),
    [
        ("command: a ${TAG:-1}", None, {}, {}, "TAG"),
        ("command: a $TAG", None, {"TAG": "1"}, {}, "TAG"),
        ("command: a $PASS", None, {"PASS": "postgres"}, {}, "PASS"),
        ("command: a $PASS", None, {"PASS": ""}, {}, "PASS"),
        ("command: a $PASS $TAG", None, SHELL, {}, ""),
        ("command: a $TAG", "command: a", {}, {}, ""),
        ("environment: [PASS]", None, {}, {}, "PASS"),
        ("environment: [URL=a/$PASS]", None, {}, {}, "PASS"),
        ("environment: [URL=a/$PASS]", None, {}, {"PASS": "new"}, ""),
        ("environment: {A: one, B: two}", "environment: {A: three}", {}, {}, ""),
        ("environment: [EXTRA=$PASS]", "env_file: env", {}, {"EXTRA": "swordfish"}, "EXTRA"),
        ("env_file: env", "", {}, {"EXTRA": "db"}, "EXTRA"),
        ("env_file: env", "environment: [EXTRA]", {}, {"EXTRA": "db"}, ""),
    ],
)
def test_lost_variables_are_named(before, after, dotenv, explicit, lost):
    live, variables = render(before, SHELL), dotenv | explicit
    running = RunningStack(live.file.text, live.file.variables, {"shop_db": live.objects.services[0].body})
    manifest = render(before if after is None else after, variables)
    losses = [*describe_lost_settings(RenderJob(**JOB, variables=explicit), manifest, variables, running)]
    assert [f"of {lost}." in loss for loss in losses] == ([True] if lost else [])
    assert "swordfish" not in str(losses)


def test_dropped_override_file_is_named():
    running = RunningStack("# compose.yaml\nservices: {}\n---\n# prod.yaml\nservices: {}\n", {}, {})
    (loss,) = describe_lost_settings(RenderJob(**JOB), render("", {}), {}, running)
    assert "with prod.yaml," in loss


def test_dropped_stack_file_is_named():
    files = dict.fromkeys(("/compose.yaml", "/prod.yaml"), b"services: {db: {image: a, env_file: env}}")
    source = StackFiles([*files], lambda path: files.get(path, b"PW=swordfish"), "/")
    live = render_stack("shop", source, {}, Policies(), DeploymentOptions())
    assert "swordfish" not in live.file.text
    assert "env_file" in live.file.text
    running = RunningStack(live.file.text, {}, {})
    (loss,) = describe_lost_settings(RenderJob(**JOB), render("", {}), {}, running)
    assert "with prod.yaml," in loss
    assert not [*describe_lost_settings(RenderJob(**JOB), live, {}, running)]
