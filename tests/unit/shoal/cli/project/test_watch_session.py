"""--yes approves the first deployment of a watch, but none of the later ones."""

import io

import pytest

from shoal.cli.commands.projects.project import load_project, resolve_project_name
from shoal.cli.project import watch_session
from shoal.cli.prompts import confirm_destructive_action
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.client.flags.parser import Flags
from shoal_common.api.stacks.variables import StoredValues

COMPOSE = """
name: notes
services: {web: {build: ., develop: {watch: [{path: ., action: rebuild}]}}}
"""


def test_yes_does_not_answer_the_prompts_of_a_redeploy(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    session = Session(
        host=f"unix://{tmp_path}/none.sock", tls=None, env={}, config_dir=tmp_path, out=io.StringIO()
    )
    session.assume_yes = True
    session.stored_values[resolve_project_name(session, Flags({}))] = StoredValues()

    def deploy(session, *_, **__):
        confirm_destructive_action(session, "The data is unreachable", "Continue?")

    monkeypatch.setattr(watch_session, "ProjectWatcher", lambda *arguments: arguments[-1])
    monkeypatch.setattr(watch_session.build, "build_all", lambda *_: {"web": "localhost/web"})
    monkeypatch.setattr(watch_session, "upload_builds", lambda _session, _stack, builds: builds)
    monkeypatch.setattr(watch_session, "deploy_and_wait", deploy)
    redeploy = watch_session.create_project_watcher(session, load_project(session, Flags({})))
    assert session.assume_yes  # `project watch` has yet to run `up`
    with pytest.raises(CliError, match="unreachable"):
        redeploy("web", {})
