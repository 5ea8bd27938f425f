"""Only the env files that a project was deployed with, and the shell, can change its files in a restart."""

import json
from types import SimpleNamespace

import pytest

from shoal.cli.commands.projects.foreign_values import fetch_foreign_values
from shoal.cli.commands.projects.project import load_project
from shoal.client.flags.parser import Flags

SECRET = {"secrets": {"key": {"environment": "KEY"}}}
FILES = {"Secrets": [{"SecretName": "shop_key"}], "Configs": [{"ConfigName": "shop_key"}]}
DEPLOYED = {"api": {"Spec": {"TaskTemplate": {"ContainerSpec": FILES}}}}


@pytest.fixture
def find(tmp_path):
    (tmp_path / ".env").write_text("KEY=live\nPORT=8080\nUNUSED=1")

    def find(sections=SECRET, service=(), *, shell=(), flags=(), only_files=True, **stored):
        api = {"image": "api", "ports": ["${PORT:-80}:80"], **{kind: ["key"] for kind in sections}}
        file = tmp_path / "compose.yaml"
        file.write_text(json.dumps({"name": "shop", "services": {"api": api | dict(service)}, **sections}))
        last = {"EnvFiles": ["staging"], "Variables": {}, "Directory": "other:/shop", "Text": "", **stored}
        client = SimpleNamespace(get=lambda *_: last)
        session = SimpleNamespace(
            client=client, env=dict(shell), piped_files={}, stored_values={}, warn=pytest.fail
        )
        flags = Flags({"file": [str(file)], **dict(flags)})
        found = fetch_foreign_values(
            session, flags, load_project(session, flags), DEPLOYED, only_files=only_files
        )
        assert all(name in found.describe() for names in found.variables.values() for name in names)
        return {kind: names for (kind, _), names in found.variables.items()}

    return find


@pytest.mark.parametrize(
    ("sections", "service", "kind"),
    [
        (SECRET, {}, "secret"),
        ({"secrets": {"key": {"file": "./${KEY}.txt"}}}, {}, "secret"),
        ({"configs": {"key": {"environment": "KEY"}}}, {}, "config"),
        ({"configs": {"key": {"content": "key=${OTHER:-${KEY}}"}}}, {}, "config"),
        ({}, {"volumes": ["./${KEY}:/conf:ro"]}, "binds"),
    ],
)
def test_every_use_of_a_foreign_variable_is_found(find, sections, service, kind):
    assert find(sections, service) == {kind: ["KEY"]}


@pytest.mark.parametrize("files", [None, [], [".env", "staging"]])
def test_unknown_or_different_list_of_files_is_foreign(find, files):
    assert find(EnvFiles=files) == {"secret": ["KEY"]}


def test_default_does_not_replace_the_value_of_a_missing_file(find):
    sections = {"configs": {"key": {"content": "${TOKEN:-dev}"}}}
    assert find(sections, Variables={"TOKEN": None}) == {"config": ["TOKEN"]}


def test_own_file_shell_and_unchanged_value_apply(find):
    assert find(EnvFiles=[".env"]) == find(shell={"KEY": "x"}) == find(Variables={"KEY": "live"}) == {}


def test_default_file_of_another_directory_must_be_named_along_with_the_project(find, tmp_path):
    flags = {"project-name": "shop"}
    assert find(EnvFiles=[".env"], flags=flags) == {"secret": ["KEY"]}
    assert find(EnvFiles=[".env"], flags=flags | {"env-file": [str(tmp_path / ".env")]}) == {}


def test_link_stands_for_its_target(find, tmp_path):
    (tmp_path / ".env").symlink_to((tmp_path / ".env").rename(tmp_path / "staging"))
    assert find() == {}


def test_definition_counts_for_a_command_that_updates_services(find):
    assert find({}, {"environment": ["KEY"]}, only_files=False) == {"service": ["KEY", "PORT"]}
