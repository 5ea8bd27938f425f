"""A suggested command acts on the cluster and the project of the command that printed it."""

import ast
import shlex

import pytest

from shoal.cli import main as cli
from shoal.cli.advice import retarget
from shoal.cli.commands.projects.project import PROJECT_FLAGS
from shoal.cli.framework.command import Command, resolve_command
from shoal.client.flags.parser import Flags
from tests.remedies.commands import ROOT, parse, recommended_in_source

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


def rewrite(text, global_flags, command_flags):
    flags = Flags(global_flags)
    session = cli.create_session(flags)
    session.project_flags = Flags(command_flags)
    return retarget(text, session, flags)


@pytest.mark.slow
def test_every_recommended_command_keeps_the_cluster_and_the_project():
    root, unchanged = cli.RootCommand(), set()
    for location, original in recommended_in_source():
        if not original.startswith("shoal ") or original.split()[1] not in cli.COMMANDS:
            continue
        before, command = parse(original), rewrite(f"`{original}`", STAGING, SELECTORS).strip("`")
        if command == original:
            unchanged.add(" ".join(original.split()[1 : max(2, min(3, len(before.path.split())))]))
            continue
        global_flags, words = cli._parse_global_flags(root, shlex.split(command)[1:])
        assert global_flags.text("context") == "staging", location
        target = resolve_command(root, "shoal", words).command
        takes_files = isinstance(target, Command) and {*SELECTORS} <= {flag.name for flag in target.flags}
        if takes_files and not {"project-name", "git"} & {*before.flags}:
            assert {*parse(command).flags} == {*before.flags, *SELECTORS}, location
        else:
            assert parse(command) == before, location
    # With the context, `swarm leave` would remove its manager instead of the host that the message names.
    assert {name for name in unchanged if not name.startswith("context")} == {
        *("cluster create", "commit", "doctor"),
        *("swarm", "swarm adopt", "swarm init", "swarm join", "swarm leave", "swarm unlock"),
    }


@pytest.mark.parametrize(
    ("global_flags", "command_flags", "expected"),
    [
        ({"debug": True}, {"detach": True}, ""),
        ({"host": "unix:///run/shoal/shoal.sock"}, {}, ""),
        ({"host": "tcp://b:2376", "tlsverify": True}, {}, "--host tcp://b:2376 --tlsverify "),
        ({}, {"project-name": "a;b"}, "--project-name 'a;b' "),
        ({}, {"project-name": "shop", "git": "URL"}, ""),
        ({}, {"file": ["tied.yaml"]}, "--context staging --file tied.yaml "),
        ({}, {"compose-file": ["tied.yaml"], "env-file": ["vars"]}, "--context staging "),
        ({}, {"file": ["broken.yaml"]}, "--file broken.yaml "),
    ],
)
@pytest.mark.parametrize("message", ["Run `shoal {}down`", "Stop it: shoal {}down", "Run:\n  shoal {}down"])
def test_flags_are_repeated_once(tmp_path, global_flags, command_flags, expected, message):
    (tmp_path / "tied.yaml").write_text("x-shoal: {context: staging}\n")
    (tmp_path / "broken.yaml").write_text("x-shoal: {context: [\n")
    for given in ("", expected):
        assert rewrite(message.format(given), global_flags, command_flags) == message.format(expected)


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
    assert (
        rewrite("`shoal rollback -p a`", {}, {"file": ["plain.yaml"]}) == f"`shoal {expected}rollback -p a`"
    )


@pytest.mark.parametrize(
    ("variable", "own", "expected"),
    [
        ("SHOAL_CONTEXT=staging", "name: shop", "--context staging "),
        ("SHOAL_HOST=ssh://b", "name: shop", "--host ssh://b "),
        ("SHOAL_HOST=unix:///b.sock", "x-shoal: {context: prod}", "--host unix:///b.sock "),
        ("COMPOSE_PROJECT_NAME=staging", "name: shop", "--project-name staging "),
        ("COMPOSE_FILE=b.yaml", "x-shoal: {context: prod}", "--context default --file b.yaml "),
        ("COMPOSE_ENV_FILES=vars", "name: shop", "--env-file vars "),
        ("COMPOSE_PROFILES=a,b", "name: shop", "--profile a --profile b "),
        ("STAGE=b", "name: shop-${STAGE:-a}", "--project-name shop-b "),
        ("STAGE=b", "name: ${STAGE:?}", "--project-name b "),
        ("STAGE=b", "x-shoal: {context: '${STAGE:-a}'}", "--context b "),
        ("STAGE=b", "name: shop", ""),
    ],
)
def test_variables_become_flags(tmp_path, monkeypatch, variable, own, expected):
    (tmp_path / "compose.yaml").write_text(own)
    (tmp_path / "b.yaml").write_text("name: b")
    (tmp_path / "vars").write_text("COMPOSE_PROJECT_NAME=b")
    monkeypatch.setenv(*variable.split("="))
    assert rewrite("`shoal down`", {}, {}) == f"`shoal {expected}down`"


def test_command_that_the_user_typed_is_quoted_unchanged():
    message = "shoal: unknown command: shoal service foo"
    assert rewrite(message, STAGING, {}) == message


@pytest.mark.slow
def test_no_suggestion_is_printed_as_data():
    paths = {location.partition(":")[0] for location, _ in recommended_in_source()}
    printers = ("print_line", "print_text", "print_wrapped", "report_progress")
    calls = [
        ast.unparse(node)
        for path in paths
        if path.startswith("shoal/") and path.endswith(".py")
        for node in ast.walk(ast.parse((ROOT / path).read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(printers)
    ]
    assert calls
    assert [call for call in calls if rewrite(call, STAGING, {}) != call] == []
