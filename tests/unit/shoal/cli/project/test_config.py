"""`project config` lists the parts of a project, even if other parts are incomplete."""

import io
import json

import pytest

from shoal.cli.commands.projects.project_config import config
from shoal.cli.session import Session
from shoal.client.errors import CliError


@pytest.fixture
def show(tmp_path):
    def run(text, *words):
        (tmp_path / "compose.yaml").write_text(text)
        out = io.StringIO()
        session = Session(host=f"unix://{tmp_path}/none.sock", tls=None, env={}, config_dir=tmp_path, out=out)
        config.run(session, "shoal project config", ("-f", str(tmp_path / "compose.yaml"), *words))
        return out.getvalue()

    return run


def test_variables_are_listed_even_if_a_required_one_is_unset(show):
    text = "services: {web: {image: 'a:${TAG:?}', command: '$$NOT $TAG ${A:-${B:+on}}'}}"
    rows = [line.split() for line in show(text, "--variables").splitlines()[1:]]
    assert rows == [["A", "false", "${B:+on}"], ["B", "false", "on"], ["TAG", "true"]]
    described = json.loads(show(text, "--variables", "--format", "json"))["B"]
    assert described == {"Name": "B", "DefaultValue": "", "PresenceValue": "on", "Required": False}
    assert show(text, "--no-interpolate", "--services") == "web\n"


@pytest.mark.parametrize(
    ("service", "flag"),
    [("{user: app}", "--no-consistency"), ("{image: a, env_file: missing.env}", "--no-env-resolution")],
)
def test_check_can_be_skipped(show, service, flag):
    text = f"services: {{web: {service}}}"
    assert "web:" in show(text, flag)
    with pytest.raises(CliError):
        show(text)


def test_models_are_listed(show):
    text = "{services: {web: {image: a, models: [chat]}}, models: {chat: {model: ai/small}}}"
    assert show(text, "--models") == "ai/small\n"
