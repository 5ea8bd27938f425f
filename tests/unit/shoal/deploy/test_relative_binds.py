"""A relative bind mount in a file from Git or the console never becomes a path on a node."""

from contextlib import closing

import pytest

from shoal.cli.session import Session
from shoal.console.stacks import StackOperations
from shoal.deploy.git.files import RepositoryFiles
from shoal.deploy.git.messages import RenderJob
from shoal.deploy.git.render import render_commit
from shoal.deploy.manifest import Policies
from shoal.deploy.render import StackFiles, render_stack
from shoal.deploy.stack_source import InvalidStackError
from shoal_common.api.stacks.deployments import DeploymentOptions, DeploymentSource
from testkit.git_server import Repository

ROOT = "/".join([".."] * 20)
SHORT = "services: {web: {image: a, volumes: ['%s:/app:ro']}}"
LONG = "services: {web: {image: a, volumes: [{type: bind, source: '%s', target: /app}]}}"
MERGED = "x-a: &a {volumes: ['%s:/app']}\nservices: {web: {<<: *a, image: a}}"
VOLUME = "services: {web: {image: a, volumes: ['data:/app']}}\nvolumes: {data: {%s}}"
DEVICE = VOLUME % "driver: local, driver_opts: {type: none, o: bind, device: '%s'}"
DEFAULT_DRIVER = VOLUME % "driver_opts: {type: none, o: 'rbind,ro', device: '%s'}"
RELATIVE = (".", "./data", "..", "../data", "~", "~/data", "~ann", "${DIR:-./data}", "$PWD/a", "${HOME}/a")


def render(source, text, **env):
    files = StackFiles(["stack.yml"], lambda _: text.encode(), "/ops")
    return render_stack("shop", files, env, Policies(), DeploymentOptions(source=source))


@pytest.mark.parametrize("source", sorted(set(DeploymentSource) - {DeploymentSource.CLI}))
@pytest.mark.parametrize("syntax", [SHORT, LONG, MERGED, DEVICE, DEFAULT_DRIVER])
def test_stack_without_a_directory_accepts_only_absolute_paths(source, syntax):
    for path in RELATIVE:
        with pytest.raises(InvalidStackError) as caught:
            render(source, syntax % path)
        assert "volumes" in caught.value.error.path
    with pytest.raises(InvalidStackError):
        render(source, syntax % "~/data", HOME="/root")
    for path in ("/srv/data", "$HOME/data", "${PWD:-/srv}/data"):
        assert "/srv/data" in str(render(source, syntax % path, HOME="/srv").objects.services[0].body)


def test_cli_resolves_relative_paths():
    assert "'/ops/data'" in str(render(DeploymentSource.CLI, SHORT % "./data").objects.services[0].body)


@pytest.fixture(params=["git", "console"])
def find_refusal(request, tmp_path, monkeypatch):
    def from_git(text, *, is_project):
        directory = tmp_path / str(len([*tmp_path.iterdir()]))
        directory.mkdir()
        repository = Repository(directory)
        commit = repository.push("First", compose__yaml=text)
        monkeypatch.chdir(repository.tree)
        job = RenderJob(stack="shop", commit=commit, path="compose.yaml", is_project=is_project)
        with closing(RepositoryFiles(job)) as files:
            return render_commit(job, files).refusal

    def from_console(text, *, is_project):
        session = Session(host=f"unix://{tmp_path}/none", tls=None, env={}, config_dir=tmp_path)
        result = StackOperations(session).validate({"stack": "shop", "text": text, "isProject": is_project})
        return result.get("refusal", {}).get("text", "")

    return from_git if request.param == "git" else from_console


def test_entry_point_rejects_a_relative_mount_in_a_stack(find_refusal):
    assert "`configs`" in find_refusal(LONG % "data", is_project=False)
    assert not find_refusal(LONG % "/data", is_project=False)


@pytest.mark.slow
def test_project_cannot_reach_the_node_through_a_relative_path(find_refusal):
    for path in (ROOT, f"{ROOT}/var/run", "~", "~/dev", "$HOME/data", f"${{PWD}}/{ROOT}"):
        assert "services.web.volumes" in find_refusal(SHORT % path, is_project=True), path
    for text in (DEVICE % "./data", DEVICE % ROOT, DEVICE % "$PWD/data", DEFAULT_DRIVER % "data"):
        assert "driver_opts.device" in find_refusal(text, is_project=True), text
    for text in (SHORT % "./data", SHORT % "/", SHORT % "/var/run", DEVICE % "/srv/data"):
        assert not find_refusal(text, is_project=True), text
