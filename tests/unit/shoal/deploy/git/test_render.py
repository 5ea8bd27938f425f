"""The process that parses a commit is limited, and its output is all that the next process needs."""

import subprocess
import sys
from contextlib import closing

import msgspec
import pytest

from node_agent.gitops.plan_subprocess import _build_job
from shoal.client.errors import CliError
from shoal.deploy.git.files import MAX_FILE_SIZE, RepositoryFiles
from shoal.deploy.git.messages import RenderedCommit, RenderJob
from shoal.deploy.git.missing_content import MissingContent, check_missing_content
from shoal.deploy.git.project import ParsedProject, list_builds, restore_project
from shoal.deploy.git.render import render_commit
from shoal_common.api.stacks import gitops
from shoal_common.api.stacks.local_files import LocalFile, LocalFiles
from stack_specs.compose.project import Project
from stack_specs.errors import FieldError
from stack_specs.syntax.limits import MAX_MEMORY
from testkit.assertions import mentions
from testkit.git_server import Repository
from tests.unit.manager.orchestrator.conftest import World
from tests.unit.stack_specs.compose.compose_projects import FOLDER, project


def render(repository, commit, **options):
    job = msgspec.json.encode(RenderJob(stack="shop", commit=commit, path="compose.yaml", **options))
    command = (sys.executable, "-P", "-m", "shoal.deploy.git.render")
    done = subprocess.run(command, cwd=repository.tree, input=job, capture_output=True, check=True)
    return msgspec.json.decode(done.stdout, type=RenderedCommit)


def test_parsed_project_still_locates_errors(tmp_path):
    repository = Repository(tmp_path)
    text = "services:\n  web:\n    image: nginx:$TAG\n    ports:\n      - 80\n      - 81\n"
    rendered = render(
        repository, repository.push("First", compose__yaml=text), is_project=True, variables={"TAG": "2"}
    )
    project = restore_project(msgspec.json.decode(rendered.content, type=ParsedProject))
    assert (rendered.variables, project.model.services["web"].image) == ({"TAG": True}, "nginx:2")
    assert project.locate_error(FieldError(("services", "web", "ports", 1, "target"), "is wrong")).line == 6
    assert project.locate_error(FieldError(("services", "web", "user"), "is missing")).line == 2


@pytest.mark.parametrize(
    ("name", "dotenv", "url", "is_reported"),
    [
        ("name: chat", "", "https://git.example.org/shop.git", True),
        ("", "COMPOSE_PROJECT_NAME=chat", "https://git.example.org/shop.git", True),
        ("name: chat", "", "https://git.example.org/ops.git", False),  # deployed with `-p shop`
        ("name: shop", "", "https://git.example.org/shop.git", False),
        ("", "", "https://git.example.org/shop.git", False),
    ],
)
def test_ignored_project_name_is_reported(tmp_path, monkeypatch, *, name, dotenv, url, is_reported):
    repository = Repository(tmp_path)
    (repository.tree / ".env").write_text(dotenv)
    commit = repository.push("First", compose__yaml=f"{name}\nservices: {{web: {{image: nginx}}}}")
    source = gitops.Repository(url=url, path="compose.yaml", is_project=True)
    job = _build_job(World().now, "shop", source, gitops.Commit(id=commit), LocalFiles())
    monkeypatch.chdir(repository.tree)
    with closing(RepositoryFiles(RenderJob(stack="shop", commit=commit, path=""))) as files:
        rendered = render_commit(job, files)
    assert msgspec.json.decode(rendered.content, type=ParsedProject).model.name == "shop"
    assert ["-p chat" in warning for warning in rendered.warnings] == ([True] if is_reported else [])


@pytest.mark.slow
def test_utf16_works_in_yaml_and_in_stored_env_files(tmp_path):
    repository = Repository(tmp_path)
    text = "services: {web: {image: 'nginx:$TAG', labels: {city: Köln}}}\n"
    (repository.tree / "compose.yaml").write_text(text, encoding="utf-16")
    (repository.tree / "base.yaml").write_text("services: {db: {image: postgres}}", encoding="utf-16")
    stored = {".env": "TAG=2", "compose.override.yaml": "include: [base.yaml]"}
    local = LocalFiles(files={name: LocalFile(data=data.encode("utf-16")) for name, data in stored.items()})
    commit = repository.push("First")
    rendered = render(repository, commit, is_project=True, local=local, files=("compose.override.yaml",))
    services = msgspec.json.decode(rendered.content, type=ParsedProject).model.services
    assert (rendered.text, services["web"].image, services["db"].image) == (text, "nginx:2", "postgres")
    stack = render(repository, commit, variables={"TAG": "2"})
    assert (stack.refusal, stack.text, stack.variables) == ("", text, {"TAG": True})


def test_committed_env_file_must_be_utf8(tmp_path):
    repository = Repository(tmp_path)
    (repository.tree / ".env").write_text("TAG=2", encoding="utf-16")
    commit = repository.push("First", compose__yaml="services: {web: {image: nginx}}")
    assert mentions(render(repository, commit, is_project=True).refusal, ".env", "UTF-8")


@pytest.mark.slow
def test_file_that_needs_too_much_memory_is_rejected(tmp_path):
    repository = Repository(tmp_path)
    # This is within the size limits, but an escaped control character beside an emoji takes 16 bytes.
    variables = ", ".join(f"V{number}: *a" for number in range(31))
    text = 'x-a: &a "\\U0001F600' + r"\a" * 10**6 + '"\n'
    text += f"services: {{web: {{image: nginx, environment: {{{variables}}}}}}}"
    rendered = render(repository, repository.push("Large", compose__yaml=text))
    assert f"{MAX_MEMORY >> 20} MiB" in rendered.refusal


@pytest.mark.slow
def test_oversized_file_is_rejected_and_others_can_still_be_read(tmp_path, monkeypatch):
    repository = Repository(tmp_path)
    commit = repository.push("Large", large="x" * (MAX_FILE_SIZE + 1), small="x")
    monkeypatch.chdir(repository.tree)
    with closing(RepositoryFiles(RenderJob(stack="shop", commit=commit, path=""))) as files:
        with pytest.raises(OSError, match="size limit"):
            files.read("large")
        assert files.read("small") == b"x"


def check_submodules(loaded, root, paths):
    return check_missing_content(
        loaded, list_builds(loaded), root, [*map(MissingContent.for_submodule, paths)]
    )


def push_with_submodule(repository, text):
    (repository.tree / "theme").mkdir()
    repository.git("update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},theme")
    return repository.push("First", compose__yaml=text)


@pytest.mark.slow
@pytest.mark.parametrize("is_project", [False, True])
def test_file_in_a_submodule_is_rejected_by_name(tmp_path, is_project):
    repository = Repository(tmp_path)
    commit = push_with_submodule(repository, "services: {web: {image: a, env_file: theme/env}}")
    assert "submodule theme" in render(repository, commit, is_project=is_project).refusal


def test_directories_that_overlap_a_submodule_are_reported():
    def check(keys):
        return check_submodules(project(f"services: {{web: {{image: a, {keys}}}}}"), FOLDER, ["theme"])

    for keys in ("volumes: ['./theme/css:/a']", "build: theme", "build: {additional_contexts: {a: ./theme}}"):
        with pytest.raises(CliError, match="submodule theme"):
            check(keys)
    assert check("build: app, volumes: ['./themes:/a', '/:/host']") == []


def test_mount_that_contains_a_submodule_must_exclude_it():
    text = "services: {web: {image: a, volumes: ['.:/a']}}"
    with pytest.raises(CliError, match=r"submodule theme.*x-shoal\.exclude"):
        check_submodules(project(text), FOLDER, ["theme"])
    assert check_submodules(project(f"{text}\nx-shoal: {{exclude: [theme]}}"), FOLDER, ["theme"]) == []


@pytest.mark.parametrize(
    ("instruction", "is_used"),
    [
        ("COPY . .", True),
        ("copy --chown=1 a ./lib/ /app/", True),
        ('ADD ["lib/theme/a b", "/a"]', True),
        ("COPY l*/$NAME /a", True),
        ("RUN --mount=target=/src make", True),
        ("COPY lib/other lib", False),
        ("COPY --from=base . .", False),
        ("RUN --mount=type=cache,target=/a --mount=src=app,target=/b make", False),
    ],
)
def test_build_that_uses_a_submodule_must_ignore_it(tmp_path, instruction, is_used):
    def check():
        text = f"services: {{web: {{build: {tmp_path}}}}}"
        return check_submodules(project(text), str(tmp_path), ["lib/theme"])

    (tmp_path / "Dockerfile").write_text(f"FROM a\n{instruction}\n")
    if is_used:
        with pytest.raises(CliError, match=r"submodule lib/theme.*\.dockerignore"):
            check()
    else:
        assert len(check()) == 1
    (tmp_path / ".dockerignore").write_text("lib/theme")
    assert check() == []


@pytest.mark.slow
@pytest.mark.parametrize("is_project", [True, False])
def test_context_of_the_directory_is_accepted(tmp_path, is_project):
    repository = Repository(tmp_path)
    text = "x-shoal: {context: prod}\nservices: {web: {image: nginx}}"
    rendered = render(repository, repository.push("Tie", compose__yaml=text), is_project=is_project)
    assert rendered.content
    assert not rendered.refusal


def with_dotenv(text):
    return {"local": LocalFiles(files={".env": LocalFile(data=text.encode())})}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"path": "compose.yaml"}, "base"),
        ({"path": ""}, "base"),
        ({}, "override"),
        ({"files": ("prod.yaml",)}, "prod"),
        (with_dotenv("COMPOSE_FILE=prod.yaml\nIMAGE=local"), "local"),
        (with_dotenv("COMPOSE_FILE=../private"), "outside the repository"),
        (with_dotenv("COMPOSE_FILE=swordfish"), "file ${COMPOSE_FILE} not found"),
        ({"path": ".env", **with_dotenv("A=1")}, "not committed"),
        ({"env_files": ("link",)}, "outside the repository"),
        ({"env_files": ("missing",)}, "--local-files"),
        ({"local": LocalFiles(files={"prod.yaml": LocalFile()})}, "the commit changes prod.yaml"),
    ],
)
def test_files_are_selected_as_by_up(tmp_path, monkeypatch, options, expected):
    repository = Repository(tmp_path)
    (repository.bare / "private").write_text("IMAGE=private")
    (repository.tree / "link").symlink_to(repository.bare / "private")
    images = {"compose.yaml": "base", "compose.override.yaml": "override", "prod.yaml": "${IMAGE:-prod}"}
    texts = {name: f"services: {{web: {{image: '{image}'}}}}" for name, image in images.items()}
    job = RenderJob(
        stack="shop", commit=repository.push("First", **texts), is_project=True, **{"path": "./", **options}
    )
    monkeypatch.chdir(repository.bare)
    with closing(RepositoryFiles(job)) as files:
        rendered = render_commit(job, files)
    if expected.isalpha():
        assert (
            msgspec.json.decode(rendered.content, type=ParsedProject).model.services["web"].image == expected
        )
    else:
        assert expected in rendered.refusal
        assert "create the file" not in rendered.refusal


def test_every_field_of_a_project_reaches_the_second_process():
    only_for_clients = {"origins", "is_name_inferred", "external_volumes"}
    assert {*Project.__struct_fields__} - {*ParsedProject.__struct_fields__} == only_for_clients
