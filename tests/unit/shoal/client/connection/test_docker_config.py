"""The promise: what a user has set in Docker's config.json holds for our client, too."""

import base64
import io
import json
import os
from pathlib import Path
from typing import Any

import pytest

from shoal.cli.cmdutil.prune import format_pruned_image, merge_config_filters
from shoal.cli.commands import network, system
from shoal.cli.commands.containers import container
from shoal.cli.commands.containers.attach import attach
from shoal.cli.commands.containers.execute import exec_command
from shoal.cli.commands.containers.run import create, run
from shoal.cli.commands.images import builder, image
from shoal.cli.commands.volumes import volume
from shoal.cli.formatting.render import QUIET, make_format_flag
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.builder.session import SessionServices
from shoal.client.connection.docker_config import build_proxy_env, resolve_custom_headers
from shoal.client.errors import CliError
from shoal.client.flags.parser import ParsedArguments
from shoal.client.images import registry_auth
from shoal_common.formats.protobuf import unpack_message
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
HABITS = json.dumps({"psFormat": "{{.ID}}"})


def formats(folder: Path, config: str, *typed: str) -> tuple[list[str], str]:
    """The --format that a listing works with, and what was said beside it."""
    (folder / "config.json").write_text(config)
    seen: list[str] = []

    def act(_: Session, parsed: ParsedArguments) -> None:
        seen.append(parsed.flags.text("format"))

    session = Session(host="/x.sock", tls=None, env={}, config_dir=folder, err=io.StringIO())
    Command("ls", act, help="", flags=(make_format_flag("psFormat"), QUIET)).run(session, "shoal ls", typed)
    assert isinstance(session.err, io.StringIO)
    return seen, session.err.getvalue()


@pytest.mark.parametrize(
    ("typed", "used"),
    [((), "{{.ID}}"), (("--format", "json"), "json"), (("--format", ""), ""), (("-q",), "")],
)
def test_a_listing_has_its_usual_form_unless_another_is_typed(
    typed: tuple[str, ...], used: str, tmp_path: Path
) -> None:
    assert formats(tmp_path, HABITS, *typed) == ([used], "")


def test_a_configuration_that_windows_saved_is_read(tmp_path: Path) -> None:
    assert formats(tmp_path, f"\ufeff{HABITS}") == (["{{.ID}}"], "")


def test_an_empty_configuration_is_none(tmp_path: Path) -> None:
    assert formats(tmp_path, "\n") == ([""], "")


def test_a_broken_configuration_keeps_nothing_from_being_listed(tmp_path: Path) -> None:
    seen, said = formats(tmp_path, HABITS[:-1])
    assert seen == [""]
    assert said.startswith("WARNING: ")
    assert f"{tmp_path}/config.json" in said


def test_containers_get_the_way_out_of_their_daemon() -> None:
    config = {
        "proxies": {
            "default": {"httpProxy": "http://a"},
            "tcp://x:1": {"httpsProxy": "http://b", "noProxy": "c", "new": "d"},
        }
    }
    assert build_proxy_env(config, "unix:///x.sock", ()) == {
        "HTTP_PROXY": "http://a",
        "http_proxy": "http://a",
    }
    assert build_proxy_env(config, "tcp://x:1", ("NO_PROXY", "https_proxy")) == {
        "HTTPS_PROXY": "http://b",
        "no_proxy": "c",
    }
    assert build_proxy_env({}, "tcp://x:1", ()) == {}


# -- what a prune spares -------------------------------------------------------------------------------------
class Asked:
    """A daemon that removes nothing and notes what it was asked for."""

    def __init__(self) -> None:
        self.filters: dict[str, Any] = {}

    def post(self, path: str, body: object = None, query: dict[str, str] | None = None) -> dict[str, Any]:
        self.filters[path] = {
            name: list(values) for name, values in json.loads((query or {}).get("filters", "{}")).items()
        }
        return {}


def pruned(folder: Path, command: Command, config: object, *typed: str) -> dict[str, Any]:
    """The filters of each request."""
    (folder / "config.json").write_text(json.dumps(config))
    session = Session(
        host="/x.sock", tls=None, env={}, config_dir=folder, out=io.StringIO(), err=io.StringIO()
    )
    daemon = session._client = Asked()  # type: ignore[assignment]
    command.run(session, "shoal prune", ("--force", *typed))
    return daemon.filters


PRUNES = {
    "/containers/prune": container.prune,
    "/images/prune": image.prune,
    "/networks/prune": network.group.find("prune"),
    "/volumes/prune": volume.group.find("prune"),
    "/build/prune": builder.group.find("prune"),
}


@pytest.mark.parametrize("path", PRUNES)
def test_every_prune_spares_what_the_configuration_protects(path: str, tmp_path: Path) -> None:
    command = PRUNES[path]
    assert isinstance(command, Command)
    asked = pruned(tmp_path, command, {"pruneFilters": ["label!=keep"]}, "--filter", "label=a")[path]
    assert (asked["label!"], asked["label"]) == (["keep"], ["a"])


def test_a_prune_names_tags_as_they_are() -> None:
    assert format_pruned_image({"Untagged": "App:RC1"}) == "untagged: App:RC1"


def test_a_prune_of_everything_does_for_each_kind(tmp_path: Path) -> None:
    asked = pruned(tmp_path, system.prune, {"pruneFilters": ["label!=keep"]}, "--volumes")
    assert asked.keys() == PRUNES.keys()
    assert all(one["label!"] == ["keep"] for one in asked.values())


def test_a_filter_that_volumes_have_not_stops_before_anything_is_removed(tmp_path: Path) -> None:
    with pytest.raises(
        CliError,
        match=r'"until".*pruneFilters.*config\.json',
    ):
        pruned(tmp_path, system.prune, {"pruneFilters": ["until=24h"]}, "--volumes")
    with GOLDEN.raises(CliError, "prune: volumes with --filter until"):
        pruned(tmp_path, system.prune, {}, "--volumes", "--filter", "until=24h")
    assert pruned(tmp_path, system.prune, {"pruneFilters": ["until=24h"]})["/images/prune"]["until"] == [
        "24h"
    ]


def test_a_typed_label_wins_over_its_opposite_in_the_configuration() -> None:
    config = {"pruneFilters": ["label!=keep", "label=old", "until=24h"]}
    assert merge_config_filters({"label": ["keep"]}, config) == {"label": ["keep", "old"], "until": ["24h"]}
    assert merge_config_filters({"label!": ["old"]}, config) == {"label!": ["old", "keep"], "until": ["24h"]}
    assert merge_config_filters({}, {"pruneFilters": "until=24h"}) == {"until": ["24h"]}


@pytest.mark.parametrize("config", [{"pruneFilters": ["until"]}, {"pruneFilters": [5]}])
def test_nothing_is_removed_under_a_protection_that_cannot_be_read(config: object, tmp_path: Path) -> None:
    with pytest.raises(CliError, match=r"pruneFilters.*until=24h"):
        pruned(tmp_path, container.prune, config)


# -- settings of the environment -----------------------------------------------------------------------------
def settled(command: Command, flag: str, env: dict[str, str], folder: Path, *typed: str) -> str:
    """What a command takes the flag for."""
    seen: list[str] = []
    noted = Command(
        "x",
        lambda _, parsed: seen.append(parsed.flags.text(flag)),
        help="",
        flags=command.flags[:-1],
        arity=command.arity,
    )
    session = Session(host="/x.sock", tls=None, env=env, config_dir=folder)
    noted.run(session, "shoal x", (*typed, "a", "b")[: len(typed) + (command.arity.minimum or 1)])
    return seen[0]


@pytest.mark.parametrize("command", [run, create, image.pull, image.import_, image.group.find("build")])
def test_the_usual_platform_is_that_of_dockers_variable(command: Command, tmp_path: Path) -> None:
    env = {"DOCKER_DEFAULT_PLATFORM": "linux/arm64"}
    assert settled(command, "platform", env, tmp_path) == "linux/arm64"
    assert settled(command, "platform", env, tmp_path, "--platform", "linux/amd64") == "linux/amd64"
    assert not settled(image.push, "platform", env, tmp_path), (
        "Docker's client reads it for what it brings here"
    )


@pytest.mark.parametrize("command", [run, attach, exec_command])
def test_the_keys_that_leave_a_container_are_those_of_the_configuration(
    command: Command, tmp_path: Path
) -> None:
    (tmp_path / "config.json").write_text('{"detachKeys": "ctrl-e,e"}')
    assert settled(command, "detach-keys", {}, tmp_path) == "ctrl-e,e"
    assert settled(command, "detach-keys", {}, tmp_path, "--detach-keys", "ctrl-x") == "ctrl-x"


# -- credentials ---------------------------------------------------------------------------------------------
def session_with(folder: Path, config: object, **env: str) -> Session:
    (folder / "config.json").write_text(json.dumps(config))
    return Session(host="/x.sock", tls=None, env=env, config_dir=folder, err=io.StringIO())


def entry(user: str) -> dict[str, str]:
    return {"auth": base64.b64encode(f"{user}:secret".encode()).decode()}


def test_credentials_of_the_environment_win_over_a_login(tmp_path: Path) -> None:
    given = json.dumps({"auths": {"https://reg:5000": entry("ci")}, "credHelpers": {}})
    here = session_with(
        tmp_path, {"auths": {"reg:5000": entry("me"), "other": entry("me")}}, DOCKER_AUTH_CONFIG=given
    )
    assert registry_auth.load_credentials(here, "reg:5000")["username"] == "ci"
    assert registry_auth.load_credentials(here, "other")["username"] == "me"
    assert {server: one["username"] for server, one in registry_auth.load_all_credentials(here).items()} == {
        "https://reg:5000": "ci", "reg:5000": "ci", "other": "me",
    }  # fmt: skip


@pytest.mark.parametrize("text", ["{", "[]", '{"auths": ["reg"]}', '{"auths": {"reg": "x"}}'])
def test_credentials_of_the_environment_that_cannot_be_read_are_named(text: str, tmp_path: Path) -> None:
    with pytest.raises(CliError, match="DOCKER_AUTH_CONFIG"):
        registry_auth.load_credentials(session_with(tmp_path, {}, DOCKER_AUTH_CONFIG=text), "reg")


def test_a_build_goes_on_without_the_credentials_that_cannot_be_had(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    helper = tmp_path / "docker-credential-broken"
    helper.write_text("#!/bin/sh\necho no keyring; exit 1\n")
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    auths = {"reg": entry("me"), "damaged": {"auth": "!!"}}
    here = session_with(tmp_path, {"auths": auths, "credHelpers": {"gcr.io": "missing", "ecr": "broken"}})
    assert registry_auth.load_all_credentials(here).keys() == {"reg"}
    assert isinstance(here.err, io.StringIO)
    warned = here.err.getvalue().splitlines()
    for line, server in zip(warned, ("damaged", "ecr", "gcr.io"), strict=True):
        assert server in line


TOKEN = {"HttpHeaders": {"Authorization": "Bearer x"}}


@pytest.mark.parametrize(
    ("env", "sent"),
    [
        ({}, (("Authorization", "Bearer x"),)),
        (
            {"DOCKER_CUSTOM_HEADERS": 'Authorization=Bearer a=, "X-List=1,2"'},
            (("Authorization", "Bearer a="), ("X-List", "1,2")),
        ),
        (
            {"DOCKER_CUSTOM_HEADERS": "authorization=old", "SHOAL_TOKEN": "t\r\n"},
            (("Authorization", "Bearer t"),),
        ),
        ({"DOCKER_CUSTOM_HEADERS": "A=b\r\nForged: 1"}, (("A", "b Forged: 1"),)),
    ],
)
def test_headers_are_sent_as_by_dockers_client(env: dict[str, str], sent: object, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(TOKEN))
    assert Session(host="/x.sock", tls=None, env=env, config_dir=tmp_path).endpoint.headers == sent


def test_a_variable_for_headers_without_a_value_is_refused() -> None:
    with pytest.raises(CliError, match="NAME=VALUE"):
        resolve_custom_headers({}, {"DOCKER_CUSTOM_HEADERS": "Authorization"})


@pytest.mark.parametrize(
    ("host", "users", "expected"),
    [
        ("registry-1.docker.io", {"docker.io": "old", "https://index.docker.io/v1/": "me"}, "me"),
        ("registry-1.docker.io", {"docker.io": "me"}, "me"),
        ("registry-1.docker.io", {}, ""),
        ("a.test", {"https://a.test/v2/": "old", "a.test": "me"}, "me"),
        ("a.test", {"https://a.test/v2/": "me", "http://a.test": "old"}, "me"),
    ],
)
def test_builds_and_pulls_use_the_same_login_and_no_oauth_token(tmp_path, host, users, expected):
    tokens = {f"https://index.docker.io/v1/{kind}-token": "token" for kind in ("access", "refresh")}
    session = session_with(tmp_path, {"auths": {key: entry(user) for key, user in (tokens | users).items()}})
    logins = registry_auth.load_all_credentials(session)
    assert "token" not in str(logins)
    assert unpack_message(SessionServices(logins, {}, {}).credentials(host))[1] == [expected.encode()]
    pulled = registry_auth.load_credentials(session, registry_auth.get_auth_server(f"{host}/app"))
    assert pulled.get("username", "") == expected
