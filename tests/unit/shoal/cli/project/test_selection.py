"""Without service names, a command applies to the selected files and active profiles, as in Compose."""

from itertools import count
from pathlib import Path

import pytest

from shoal.cli.commands.projects import project_backup, project_logs
from shoal.deploy.project import lifecycle
from testkit.inventory.command_tree import iter_commands
from tests.unit.shoal.cli import test_redeploy

pytestmark = pytest.mark.slow

swarm, shoal = test_redeploy.swarm, test_redeploy.shoal
NAMES = map("selection{}".format, count())
COMPOSE = """
services:
  db: {image: db, depends_on: {tool: {condition: service_started, required: false}}}
  tool: {image: tool, profiles: [tools]}
"""
ALL = {"db", "tool", "mon"}
SELECTING = {
    **dict.fromkeys(("start", "stop", "restart", "kill", "pause", "unpause", "logs", "down"), ""),
    "rm": "--stop --force",
    "up": "-d --force-recreate",
    "create": "--force-recreate",
}
"""The commands that select among deployed services, with the flags that make them act."""
FOR_DATA = ("backup", "restore")
LISTINGS = {"events", "images", "ps", "stats", "top", "volumes"}
READ_ONLY_THE_FILES = {"build", "config", "pull", "push", "watch"}


@pytest.fixture
def name(shoal):
    name = next(NAMES)
    Path("compose.yaml").write_text(f"name: {name}{COMPOSE}")
    Path("mon.yaml").write_text(f"name: {name}\nservices: {{mon: {{image: mon}}}}")
    shoal("up -d -f compose.yaml -f mon.yaml --profile tools")
    yield name
    shoal(f"down -p {name}")


@pytest.fixture
def affected(shoal, name, monkeypatch):
    """Run a project command, and return the services that it changed, signaled or showed the logs of."""
    reached = set()
    # This cluster has no engine API.
    monkeypatch.setattr(lifecycle, "send_container_action", lambda _, task, *__: reached.add(task.service))
    monkeypatch.setattr(project_logs, "show_logs", lambda *args: reached.update(t.service for t in args[2]))

    def read_specs():
        services = shoal(f"service ls -f name={name}_ --format {{{{.Name}}}}").split()
        return {item: shoal(f"service inspect --format {{{{.Spec|json}}}} {item}") for item in services}

    def run(line, code=0):
        reached.clear()
        before = read_specs()
        shoal(f"project {line}", code)
        return reached | {item.removeprefix(f"{name}_") for item, _ in before.items() - read_specs().items()}

    return run


def test_every_command_with_optional_services_is_classified():
    commands = {
        path.removeprefix("project ")
        for path, command in iter_commands()
        if path.startswith("project ") and command.arguments.startswith("[SERVICE")
    }
    assert commands == {*SELECTING, *LISTINGS, *READ_ONLY_THE_FILES, *FOR_DATA}


@pytest.mark.parametrize("command", SELECTING)
def test_command_leaves_other_files_and_profiles_alone(shoal, name, affected, command):
    if command == "start":
        shoal(f"project stop -p {name}")
    line = f"{command} {SELECTING[command]}"
    assert affected(line) == ({"db", "tool"} if command == "down" else {"db"})
    assert affected(f"-f mon.yaml {line}") == {"mon"}


def test_flags_and_variables_select_the_services(name, affected, monkeypatch):
    assert affected("--profile tools kill") == {"db", "tool"}
    assert affected("kill tool mon") == {"tool", "mon"}
    assert affected(f"-p {name} kill") == ALL
    assert affected(f"-p {name} -f mon.yaml kill") == {"mon"}
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", name)
    Path(".env").write_text("COMPOSE_PROFILES=tools")
    assert affected("kill") == {"db", "tool"}
    Path(".env").write_text("COMPOSE_FILE=mon.yaml")
    assert affected("kill") == {"mon"}
    assert affected("down --remove-orphans") == ALL


def test_variable_names_the_project_for_down_with_volumes(name, affected, monkeypatch):
    Path("compose.yaml").unlink()
    assert not affected("down --volumes --yes", 1)
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", name)
    Path("compose.yaml").write_text("[")
    assert not affected("down --volumes --yes", 1)
    Path("compose.yaml").unlink()
    assert affected("down --volumes --yes") == ALL


def test_invalid_files_never_widen_the_selection(name, affected):
    for mistake in ("image: '${UNSET:?}'", "imgae: db", "image: db, env_file: missing"):
        Path("compose.yaml").write_text(f"name: {name}{COMPOSE.replace('image: db', mistake)}")
        assert affected("kill") == {"db"}
    Path("compose.yaml").write_text("[")
    for command in ("stop", "restart", "down"):
        assert not affected(f"-p {name} -f compose.yaml {command}", 1)
        assert not affected(f"-p {name} -f missing.yaml {command}", 1)
    assert affected(f"-p {name} stop") == ALL


@pytest.mark.parametrize("command", ["stop", "restart"])
def test_empty_selection_names_the_deployed_services(shoal, name, affected, command):
    Path("compose.yaml").write_text(f"name: {name}\nservices: {{renamed: {{image: db}}}}")
    assert not affected(command)
    output = str(shoal(f"project {command}"))
    assert all(service in output for service in ALL)


@pytest.mark.parametrize("command", FOR_DATA)
def test_data_of_other_files_and_profiles_is_left_alone(shoal, name, command, monkeypatch):
    reached = []
    monkeypatch.setattr(
        project_backup, "select_volumes", lambda one, _: reached.append(one["Spec"]["Name"]) or ()
    )
    monkeypatch.setattr(
        project_backup, "restore_services", lambda _, names, *__, **___: reached.extend(names)
    )
    shoal(f"project {command}", int(command == "backup"))
    assert reached == [f"{name}_db"]
