"""A suggested command acts on the cluster and the project of the command that printed it."""

import shlex
from contextvars import copy_context

import pytest

from shoal.cli import main as cli
from shoal.cli.advice import describe_selection
from shoal.cli.commands.projects.project import PROJECT_FLAGS
from shoal.cli.framework.command import Command, find_scope, resolve_command
from shoal.client.errors import DaemonUnavailable
from shoal.client.flags.parser import Flags
from shoal_common.text.suggestion import Reader, Suggestion, addressing
from tests.remedies.commands import (
    commands_in,
    docker_commands_in_source,
    parse,
    plain_commands_in_source,
    suggestions_in_source,
)

STAGING = {"context": "staging"}
SELECTORS = {
    flag.name: ["a b", "c"] if flag.kind.repeatable else "a b" for flag in PROJECT_FLAGS if not flag.hidden
}


@pytest.fixture(autouse=True)
def _isolate(tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    for name in ("SHOAL_HOST", "SHOAL_CONTEXT"):
        monkeypatch.delenv(name, raising=False)


def select(global_flags, command_flags):
    session = cli.create_session(Flags(global_flags))
    session.project_flags = Flags(command_flags)
    session.reader = cli.SessionReader(session, Flags(global_flags))
    return session


def format_down(global_flags, command_flags):
    return select(global_flags, command_flags).reader.format(Suggestion("down")).removeprefix("shoal ")


@pytest.mark.slow
def test_every_suggestion_keeps_the_cluster_and_the_project():
    root, reader = cli.RootCommand(), select(STAGING, SELECTORS).reader
    for location, suggestion in suggestions_in_source():
        # With the context, `swarm leave` would remove its manager instead of the host that the message names.
        assert find_scope(root, suggestion.path) != "host", location
        before, command = parse(str(suggestion)), reader.format(suggestion)
        global_flags, words = cli._parse_global_flags(root, shlex.split(command)[1:])
        assert global_flags.text("context") == "staging", location
        target = resolve_command(root, "shoal", words).command
        takes_files = isinstance(target, Command) and {*SELECTORS} <= {
            flag.name for flag in target.flags if not flag.hidden
        }
        if takes_files and not {"project-name", "git"} & {*before.flags}:
            assert {*parse(command).flags} == {*before.flags, *SELECTORS}, location
        else:
            assert parse(command) == before, location


def test_service_name_that_the_reader_fills_in_belongs_to_the_selected_project():
    restore = Suggestion("service restore SERVICE")
    assert Reader("", "-p staging").format(restore) == "shoal project restore -p staging SERVICE"
    assert Reader().format(restore) == "shoal service restore SERVICE"


@pytest.mark.slow
def test_commands_for_the_cluster_are_values():
    """These packages compose text for a reader, so a plain command would lose the reader's flags."""
    packages = ("shoal/cli/", "shoal/deploy/p", "manager/controlapi/", "manager/diagnostics/checks/")
    assert [
        (location, command)
        for location, command in plain_commands_in_source()
        if location.startswith(packages)
        and command.startswith("shoal ")
        and "--help" not in command
        and find_scope(cli.RootCommand(), command.split()[1:]) == "cluster"
    ] == []


@pytest.mark.slow
def test_advice_does_not_send_swarm_commands_to_the_engine():
    """On a node, `docker` reaches the engine, where `swarm init` would start Docker's own swarm mode."""
    for_docker = (
        "node_agent/host_tools/adoption/",  # the swarm that is being migrated
        "shoal/client/provision/plan.py",  # an engine in swarm mode
        "worker/engines/discovery.py",  # the same
        "node_agent/docker_api/teams/denial_hints.py",  # replies to Docker's CLI
        "node_agent/membership/lifecycle.py",  # continues one of Docker's messages
    )
    assert [found for found in docker_commands_in_source() if not found.startswith(for_docker)] == []


@pytest.mark.parametrize(
    "line",
    ["rollback -p b 3", "down --dry-run -p b", "-p b destroy", "destroy -p b", "project -p b build --check"],
)
def test_advice_after_a_usage_error_keeps_the_project(line, capsys):
    assert cli.run_and_report(line.split())
    assert " -p b" in commands_in(capsys.readouterr().err)[0]


@pytest.mark.parametrize(
    ("global_flags", "command_flags", "expected"),
    [
        ({"debug": True}, {"detach": True}, "down"),
        ({"host": "unix:///run/shoal/shoal.sock"}, {}, "down"),
        ({"host": "tcp://b:2376", "tlsverify": True}, {}, "--host tcp://b:2376 --tlsverify down"),
        ({}, {"project-name": "a;b"}, "down -p 'a;b'"),
        ({}, {"project-name": "shop", "git": "URL"}, "down"),
        ({}, {"file": ["tied.yaml"]}, "--context staging down --file tied.yaml"),
        ({}, {"compose-file": ["tied.yaml"], "env-file": ["vars"]}, "--context staging down"),
        ({}, {"file": ["broken.yaml"]}, "down --file broken.yaml"),
    ],
)
def test_flags_are_repeated_once(tmp_path, global_flags, command_flags, expected):
    (tmp_path / "tied.yaml").write_text("x-shoal: {context: staging}\n")
    (tmp_path / "broken.yaml").write_text("x-shoal: {context: [\n")
    assert format_down(global_flags, command_flags) == expected


@pytest.mark.parametrize(
    ("own", "expected"),
    [
        ("name: shop", ""),
        ("x-shoal: {context: prod}", "--context default "),
        ("x-shoal: {context: [", "--context default "),
    ],
)
def test_file_without_a_context_bypasses_that_of_the_directory(tmp_path, own, expected):
    (tmp_path / "compose.yaml").write_text(own)
    (tmp_path / "plain.yaml").write_text("name: shop")
    reader = select({}, {"file": ["plain.yaml"]}).reader
    assert reader.format(Suggestion("rollback", project="a")) == f"shoal {expected}rollback -p a"


@pytest.mark.parametrize(
    ("variable", "own", "expected"),
    [
        ("SHOAL_CONTEXT=staging", "name: shop", "--context staging down"),
        ("SHOAL_HOST=ssh://b", "name: shop", "--host ssh://b down"),
        ("SHOAL_HOST=unix:///b.sock", "x-shoal: {context: prod}", "--host unix:///b.sock down"),
        ("COMPOSE_PROJECT_NAME=staging", "name: shop", "down -p staging"),
        ("COMPOSE_FILE=b.yaml", "x-shoal: {context: prod}", "--context default down --file b.yaml"),
        ("COMPOSE_ENV_FILES=vars", "name: shop", "down --env-file vars"),
        ("COMPOSE_PROFILES=a,b", "name: shop", "down --profile a --profile b"),
        ("STAGE=b", "name: shop-${STAGE:-a}", "down -p shop-b"),
        ("STAGE=b", "name: ${STAGE:?}", "down -p b"),
        ("STAGE=b", "x-shoal: {context: '${STAGE:-a}'}", "--context b down"),
        ("STAGE=b", "name: shop", "down"),
    ],
)
def test_variables_become_flags(tmp_path, monkeypatch, variable, own, expected):
    (tmp_path / "compose.yaml").write_text(own)
    (tmp_path / "b.yaml").write_text("name: b")
    (tmp_path / "vars").write_text("COMPOSE_PROJECT_NAME=b")
    monkeypatch.setenv(*variable.split("="))
    assert format_down({}, {}) == expected


@pytest.mark.parametrize(
    ("global_flags", "text", "has_line"),
    [
        (STAGING, "task failed: run `shoal volume rm data`", True),
        (STAGING, "To go back: shoal rollback -p b", True),
        ({}, "run `shoal down`", True),
        ({}, "run `shoal down -p b`", False),
        ({}, "run `shoal service rm b_web`", False),
        (STAGING, "run `shoal --context staging down -p b`", False),
        (STAGING, "on that host, run `shoal swarm leave`", False),
        (STAGING, "error: shoal is a word", False),
    ],
)
def test_finished_text_is_unchanged_and_gets_a_line_about_the_selection(capsys, global_flags, text, has_line):
    session = select(global_flags, {"project-name": "b"})
    with addressing(session.reader):
        session.warn(text)
        line = describe_selection(session, cli.RootCommand())
    assert capsys.readouterr().err == f"{text}\n"
    assert (f"project b on cluster {session.cluster_name}" in line) if has_line else not line


def test_task_that_outlives_a_request_forgets_its_reader():
    with addressing(Reader("--context staging")):
        inherited = copy_context()
    assert inherited.run(str, Suggestion("down")) == "shoal down"


@pytest.mark.parametrize(
    "line", ["service create image pg_ctl -D /data status", "service create image false --debug"]
)
def test_only_the_global_debug_flag_prints_a_stack_trace(tmp_path, line):
    args = ["-H", f"unix://{tmp_path}/none", *line.split()]
    assert cli.run_and_report(args) == 1
    with pytest.raises(DaemonUnavailable):
        cli.run_and_report(["-D", *args])


@pytest.mark.parametrize(
    ("line", "is_own"),
    [
        ("node inspect self", True),
        ("service ps -f node=self web", True),
        ("exec web echo self", False),
        ("service rm self", False),
    ],
)
def test_only_the_node_self_prevents_a_failover(line, is_own):
    command, _, args = resolve_command(cli.RootCommand(), "shoal", line.split())
    assert command.names_own_node(command.parse(args)) is is_own


def test_mistyped_command_is_blamed_instead_of_the_project_flag(capsys):
    assert cli.run_and_report(["-p", "b", "rollbak"]) == 1
    assert "Did you mean `rollback`" in capsys.readouterr().err
