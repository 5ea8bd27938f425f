"""A top-level `x-shoal: {context: NAME}` ties a directory to its cluster."""

import io
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from integration.clients.cli_recorder import Recording
from shoal.cli import main, project_directory
from shoal.cli.commands.cluster import provision
from shoal.client.connection.contexts import Context, ContextStore
from shoal.client.flags.parser import Flags
from stack_specs import x_shoal
from stack_specs.compose import files
from testkit.inventory.command_tree import iter_commands

SERVICES = "services:\n  web:\n    build: {context: .}\n    x-shoal: {rebalance: 1}\n"
PROD = f"x-shoal: {{context: prod}}\n{SERVICES}"


@pytest.fixture
def shoal(tmp_path, monkeypatch, capsys):
    """Run the CLI in an empty directory. No daemon listens, so a failure names the socket that was dialed."""
    contexts = ContextStore(tmp_path / "docker")
    for name in ("prod", "staging", "current"):
        contexts.save(Context(name, f"unix://{tmp_path}/{name}.sock"), {})
    contexts.use("current")
    (tmp_path / "notes" / "src").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "notes")
    for name in [name for name in os.environ if name.startswith(("SHOAL_", "COMPOSE_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def run(line):
        main.run_and_report(line.split())
        return "".join(capsys.readouterr())

    return run


def write(texts):
    for name, text in texts.items():
        Path(name).write_text(text)


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        ({}, "current"),
        ({"compose.yaml": SERVICES}, "current"),
        ({"compose.yaml": f"{SERVICES}<<<<<<< HEAD\n  db: ["}, "current"),
        ({"compose.yaml": f"# x-shoal: {{context: prod}}\n{SERVICES}"}, "current"),
        ({"compose.yaml": f"x-shoal: &options {{rebalance: 1}}\n{SERVICES}"}, "current"),
        ({"compose.yaml": PROD}, "prod"),
        ({"compose.yaml": f"{PROD}  db: ["}, "prod"),
        ({"compose.yaml": f"{SERVICES}x-shoal:\n  context: prod  # live\n"}, "prod"),
        ({"compose.yaml": f"{PROD}---\n'x-shoal': {{context: staging}}"}, "staging"),
        ({"compose.yaml": SERVICES, "docker-compose.yml": PROD}, "current"),
        ({"../docker-compose.yml": PROD}, "prod"),
        ({"../compose.yaml": PROD, "compose.yaml": SERVICES}, "current"),
        ({"compose.yaml": f"{SERVICES}x-shoal:\n# why\n\n  rotate: true\n  context: prod\n"}, "prod"),
        ({"compose.yaml": f"{PROD}    unknown_key: 1\n    env_file: missing.env"}, "prod"),
        ({"compose.yaml": '\ufeff"x-shoal":\r\n  "context": prod\r\n'}, "prod"),
        ({"compose.yaml": "x-shoal: {\ncontext: prod}"}, "prod"),
        ({"compose.yaml": '{"name": "a",\n"x-shoal": {"context": "prod"}}'}, "prod"),
        ({"compose.yaml": "  name: a\n  x-shoal: {context: prod}"}, "prod"),
        ({"compose.yaml": "name: a\n--- # next\n  x-shoal: {context: prod}"}, "prod"),
        ({"compose.yaml": "x-a: &a {context: prod}\nx-shoal: *a"}, "prod"),
        ({"compose.yaml": "x-a: &a\n  x-shoal: {context: prod}\n<<: *a"}, "prod"),
        ({"compose.yaml": "x-shoal: {context: '${TARGET:-prod}'}"}, "prod"),
        ({"compose.yaml": "x-shoal: {context: '${TARGET:-prod}'}", ".env": "TARGET=staging"}, "staging"),
        ({"compose.yaml": SERVICES, "compose.override.yml": PROD}, "prod"),
        ({"compose.yaml": PROD, "compose.override.yml": "x-shoal: {context: staging}"}, "staging"),
        ({"compose.yaml": PROD, "compose.override.yml": "x-shoal: {rotate: true}"}, "prod"),
        ({"compose.yaml": PROD, "compose.override.yml": "x-shoal: {context: !reset null}"}, "current"),
        ({"a.yaml": SERVICES, "b.yaml": PROD, ".env": "COMPOSE_FILE=a.yaml:b.yaml"}, "prod"),
        ({"b.yaml": PROD, ".env": "NAME=b\nCOMPOSE_FILE=${NAME}.yaml"}, "prod"),
        ({"compose.yaml": PROD, "a.yaml": SERVICES, ".env": "COMPOSE_FILE=a.yaml"}, "current"),
    ],
)
def test_compose_files_select_the_context(shoal, texts, expected):
    write(texts)
    assert shoal("context show") == f"{expected}\n"


@pytest.mark.parametrize(
    ("line", "variables", "expected"),
    [
        *((line, {}, "prod") for line in ("up -d", "down", "project -p other ps", "service ls", "logs web")),
        ("down", {"DOCKER_CONTEXT": "staging", "DOCKER_HOST": "unix://staging.sock"}, "prod"),
        ("--context staging down", {}, "staging"),
        ("-H ./staging.sock down", {}, "staging"),
        ("down", {"SHOAL_HOST": "./staging.sock"}, "staging"),
        ("down", {"SHOAL_CONTEXT": "staging"}, "staging"),
        ("down", {"COMPOSE_FILE": "src/compose.yaml"}, "staging"),
        ("-f src/compose.yaml down", {}, "staging"),
        ("up -f compose.yaml -f src/compose.yaml", {}, "staging"),
        ("project --project-directory src ps", {}, "staging"),
        ("down -f plain.yaml", {}, "current"),
        ("stack deploy -c src/compose.yaml notes", {}, "staging"),
        ("stack deploy -c plain.yaml notes", {}, "prod"),
        ("system dial-stdio", {}, "current"),
    ],
)
def test_command_dials_only_its_cluster(shoal, monkeypatch, line, variables, expected):
    plain = "version: '3.8'\nservices: {web: {image: web}}\n"
    write({"compose.yaml": PROD, "plain.yaml": plain})
    write({"src/compose.yaml": f"{plain}x-shoal: {{context: staging}}"})
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert f"/{expected}.sock" in shoal(line)


def test_every_command_with_project_flags_follows_the_selected_file(shoal):
    write({"other.yaml": "x-shoal: {context: prod}\nservices: {web: {image: web}}"})
    offline = {"project config", "project build", "project push", "project version", "project watch"}
    arguments = {"project cp": "web:a b", "project port": "web 80", "project scale": "web=1"}
    for path, command in iter_commands():
        if any(flag.name == "project-name" for flag in command.flags) and path not in offline:
            words = arguments.get(path, " ".join(["web", "80"][: command.arity.minimum]))
            assert "/prod.sock" in shoal(f"{path} --file other.yaml {words}"), path


@pytest.mark.parametrize("line", ["up -d", "down"])
def test_piped_file_selects_the_context_and_is_still_loaded(shoal, monkeypatch, line):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(PROD.encode())))
    assert "/prod.sock" in shoal(f"{line} -f -")
    read_end, write_end = os.pipe()
    os.write(write_end, PROD.encode())
    os.close(write_end)
    assert "/prod.sock" in shoal(f"{line} -f /dev/fd/{read_end}")
    os.close(read_end)


@pytest.mark.parametrize(
    ("text", "fix"),
    [
        ("x-shoal: {context: gone}", "shoal context create gone"),
        ("x-shoal: {context: '${UNSET}'}", "compose.yaml:1"),
        ("x-shoal: {context: [prod]}", "compose.yaml:1"),
        ("x-shoal: {context: '${A:-prod}'}\nservices: [", "--context"),
        ("x-shoal: {context:prod}", "context:prod"),
        ("x-shoal: {contxt: prod}", "contxt"),
        ("x-shoal:\n  rotate: true\n  cluster: prod", "cluster"),
        ("x-shoal:\n  context:prod", "must be a mapping"),
        ("x-shoal: prod", "must be a mapping"),
        ("x_shoal: {context: prod}", "x_shoal"),
    ],
)
def test_unusable_context_never_falls_back(shoal, text, fix):
    write({"compose.yaml": text})
    for line in ("down -p notes", "service ls"):
        assert fix in shoal(line)
        assert ".sock" not in shoal(line)
    assert "staging.sock" in shoal("context ls")
    assert "/staging.sock" in shoal("-c staging service ls")


def test_context_use_says_that_the_directory_overrides_it(shoal):
    write({"compose.yaml": PROD})
    assert "context prod" in shoal("context use staging")


def test_scan_looks_for_the_same_files_as_the_loader():
    assert project_directory.FILE_NAMES == files.DEFAULT_FILE_NAMES
    assert set(project_directory.OVERRIDE_FILE_NAMES) == set(files._OVERRIDE_FILE_NAMES)
    assert {*project_directory.OTHER_KEYS, "context"} == x_shoal.TOP_LEVEL_KEYS
    scanned, loaded = (
        {*re.findall(r'"(COMPOSE_\w+)"', Path(module.__file__).read_text())}
        for module in (project_directory, files)
    )
    assert loaded <= scanned


@pytest.mark.parametrize("options", ["{exclude: ['*.log']}", "{context: current}"])
def test_usual_file_does_not_load_the_parser(shoal, tmp_path, options):
    write({"compose.yaml": f"x-shoal: {options}\ninclude:\n- a.yaml\n{SERVICES}"})
    write({".env": "COMPOSE_FILE=compose.yaml"})
    probe = "import sys, shoal.cli.main; print(shoal.cli.main.run(['service', 'ls']), {'yaml', 'msgspec'} & {*sys.modules})"
    with Recording() as daemon:
        ContextStore(tmp_path / "docker").save(Context("current", daemon.socket), {})
        output = subprocess.check_output([sys.executable, "-c", probe], text=True, timeout=300)
    assert output.endswith("0 set()\n")


def test_scan_reads_the_same_env_file_as_the_loader(shoal, monkeypatch, tmp_path):
    write({"compose.yaml": SERVICES, "a.yaml": PROD, ".env": "COMPOSE_FILE=a.yaml"})
    monkeypatch.setenv("COMPOSE_DISABLE_ENV_FILE", "True")
    assert shoal("context show") == "current\n"
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("COMPOSE_ENV_FILES", "~/notes/.env")
    assert shoal("context show") == "prod\n"


@pytest.mark.parametrize("command", ["deploy", "diff"])
@pytest.mark.parametrize("source", ["stdin", "pipe"])
@pytest.mark.parametrize(
    ("flag", "name", "expected"),
    [
        ("", "prod", 'selects context "prod"'),
        ("", "current", "/current.sock"),
        ("-c staging", "prod", "/staging.sock"),
    ],
)
def test_piped_stack_file_never_reaches_another_cluster(
    shoal, monkeypatch, *, command, source, flag, name, expected
):
    text = f"version: '3.8'\nx-shoal: {{context: {name}}}\nservices: {{web: {{image: web}}}}"
    read_end, write_end = os.pipe()
    os.write(write_end, text.encode())
    os.close(write_end)
    with open(read_end) as pipe:
        monkeypatch.setattr(sys, "stdin", pipe)
        path = "-" if source == "stdin" else f"/dev/fd/{read_end}"
        assert expected in shoal(f"{flag} stack {command} -c {path} notes")


@pytest.mark.parametrize("name", ["prod", "'${A:-prod}'"])
def test_redirected_command_names_the_context_and_the_file(shoal, tmp_path, capsys, name):
    write({"../compose.yaml": f"x-shoal: {{context: {name}}}\n{SERVICES}"})
    notice = f"Using context prod, selected by {tmp_path}/compose.yaml\n"
    for line in ("swarm leave --force", "system prune -af", "stack rm other", "down -p notes"):
        assert shoal(line).count(notice) == 1, line
    for line in ("up -d", "-p notes up -d", "project up -d", "-c prod service ls"):
        assert "Using" not in shoal(line), line
    assert main.create_session(Flags({})).endpoint  # as for completion
    assert capsys.readouterr() == ("", "")
    shoal("context use prod")
    assert "Using" not in shoal("service ls")


@pytest.mark.root
@pytest.mark.parametrize("name", ["prod", "'${A:-prod}'"])
def test_another_users_file_in_a_parent_directory_is_not_obeyed(shoal, monkeypatch, name):
    write({"compose.yaml": f"x-shoal: {{context: {name}}}"})
    os.chown("compose.yaml", 54321, 54321)
    assert "/prod.sock" in shoal("service ls")
    monkeypatch.chdir("src")
    output = shoal("service ls")
    assert ("belongs to another user" in output, ".sock" in output) == (True, False)
    assert "/staging.sock" in shoal("-c staging service ls")
    monkeypatch.setenv("SUDO_UID", "54321")
    assert "/prod.sock" in shoal("service ls")


@pytest.mark.parametrize("is_restored", [False, True])
def test_new_cluster_says_that_the_directory_overrides_it(shoal, monkeypatch, capsys, is_restored):
    write({"compose.yaml": PROD})
    monkeypatch.setattr(provision, "_check_login", lambda *_: None)
    host = SimpleNamespace(name="new", client=SimpleNamespace(get=lambda _: {"Spec": {}}))
    session = main.create_session(Flags({}))
    provision._report_new_cluster(session, host, Context("new", ""), "", is_restored=is_restored)
    out, err = capsys.readouterr()
    assert "selects context prod" in err
    assert is_restored or "`shoal --context new up -d`" in out
