"""In a project's directory, short names work where a command would otherwise fail, and never delete anything.

The CLI runs in this process, against a real manager with simulated nodes.
"""

import re
from pathlib import Path

import pytest

from shoal.cli import main
from shoal.cli.framework.command import Command, resolve_command
from shoal.client.connection.client import Client
from shoal.client.errors import ApiError
from testkit.api_client import send_request
from testkit.inventory.command_tree import iter_commands
from tests.remedies.commands import commands_in, parse
from tests.unit.shoal.cli.test_repeated_up import swarm  # noqa: F401 - a fixture

COMPOSE = """
services: {web: {image: web}, db: {image: db}, later: {image: later, profiles: [later]}}
"""
VOLUMES = """
name: notes
services: {db: {image: db, volumes: ["pgdata:/a", "files:/b"]}}
volumes: {pgdata: {}, files: {name: uploads}}
"""
UNRELATED_PLACEHOLDERS = {
    *(
        "COMMAND",
        "CONFIG",
        "CONTEXT",
        "FILE",
        "HOST",
        "ID",
        "KEY",
        "MOUNTPOINT",
        "NETWORK",
        "NODE",
        "PLUGIN",
        "PORT",
    ),
    *("RECOVERY", "REMOTE", "REPOSITORY", "SECRET", "SERVER", "TAG", "TEAM", "TERM", "URL", "USER", "VALUE"),
}
LITERAL = {
    "volume create": "names a new volume",
    "team grant": "a grant names its stack explicitly",
    "status": "the timeline also has removed services; `project status --since` selects a project",
    **dict.fromkeys(("rename", "container rename"), "a task's container keeps its name"),
    **dict.fromkeys(("network connect", "network disconnect"), "only for standalone containers"),
    **dict.fromkeys(
        (
            *(
                f"image {name}"
                for name in ("build", "history", "inspect", "pull", "push", "rm", "save", "tag")
            ),
            *("builder build", "manifest inspect", "rmi", "save", "tag"),
        ),
        "names an image",
    ),
}


class Notes:
    """The deployed project, and the requests of the last command."""

    def __init__(self, socket, monkeypatch, capsys):
        self.socket, self.requests, self.responses, self._capsys = socket, [], {}, capsys
        self.responses["/shoal/backups?volume=pgdata&former=1"] = []
        call = Client._call

        def record(client, method, target, **options):
            self.requests.append((method, target))
            if isinstance(response := self.responses.get(target), Exception):
                raise response
            if response is None and target.startswith(("/containers/", "/volumes/", "/images/")):
                raise ApiError(404, "the simulated nodes have no engine")
            return call(client, method, target, **options) if response is None else response

        monkeypatch.setattr(Client, "_call", record)

    def run(self, line):
        self.requests.clear()
        return main.run_and_report(line.split()), "".join(self._capsys.readouterr())

    @property
    def writes(self):
        return [target for method, target in self.requests if method not in ("GET", "HEAD")]


@pytest.fixture
def notes(swarm, tmp_path, monkeypatch, capsys):  # noqa: F811
    (tmp_path / "notes" / "src").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "notes")
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("SHOAL_HOST", f"unix://{swarm.socket}")
    Path("compose.yaml").write_text(f"name: notes{COMPOSE}")
    notes = Notes(swarm.socket, monkeypatch, capsys)
    if not send_request(swarm.socket, "GET", "/services").body:
        code, output = notes.run("up -d")
        assert code == 0, output
    return notes


@pytest.fixture
def resolve(notes, monkeypatch):
    """Return the command and the arguments that a command line ends up with, without running it."""
    calls = []
    monkeypatch.setattr(Command, "execute", lambda _, __, path, parsed: calls.append((path, *parsed.args)))

    def run(line):
        calls.clear()
        notes.run(line)
        assert len(calls) <= 1
        return " ".join(calls[0]).removeprefix("shoal ") if calls else ""

    return run


# -- the table -----------------------------------------------------------------------------------------------
RULES = {
    path: command.names
    for path, command in iter_commands()
    if command.names and not (command.names.is_top_level_only and " " in path)
}


def test_every_command_that_takes_names_has_a_rule():
    naming = {
        path
        for path, command in iter_commands()
        if all(flag.name != "project-name" for flag in command.flags)
        and (
            {*re.findall("[A-Z]+", command.arguments)} - UNRELATED_PLACEHOLDERS
            or any(flag.complete in ("service", "volume") for flag in command.flags)
        )
    }
    assert naming - RULES.keys() == LITERAL.keys(), "set `names` in the Command"
    for rule in RULES.values():
        assert not rule.counterpart or parse(f"shoal {rule.counterpart}").path


def test_commands_that_delete_or_kill_only_advise(notes):
    verbs = re.compile("(Remove|Delete|Kill|Stop|Forget|Discard|Rebuild) ")
    destructive = [path for path, command in iter_commands() if verbs.match(command.help) and path in RULES]
    assert {"rm", "kill", "stop", "service rm", "volume rm", "stack rm"} <= {*destructive}
    assert {RULES[path].action for path in destructive} == {"advise"}


def test_each_advising_command_changes_nothing_and_names_a_valid_command(notes):
    Path("compose.yaml").write_text(VOLUMES)
    for path, rule in RULES.items():
        if rule.action != "advise":
            continue
        name = {"stack": "", "volume": "pgdata"}.get(rule.kind, "db")
        extra = {"volume set-primary": "w1", "service rebuild": "1"}.get(path, "")
        if rule.kind == "image":  # would ask a registry
            name, extra = ("--pull never db", "sh") if path.endswith(("run", "create")) else ("", "")
        code, output = notes.run(f"{path} {name} {extra}")
        is_before_pull = path.removeprefix("container ") in ("run", "create")
        (advice,) = commands_in(output.partition("\n\nUsage:")[0].splitlines()[0 if is_before_pull else -1])
        assert code != 0, path
        assert parse(advice).path != f"shoal {path}" or "notes" in advice, output
        assert rule.kind == "image" or not notes.writes, path


# -- resolution ----------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("logs", "project logs"),
        ("history", "project history"),
        ("history web", "history web"),
        ("logs -f web", "project logs web"),
        ("logs web db.1", "project logs web db.1"),
        ("logs --details web", "logs notes_web"),
        ("logs notes_web", "logs notes_web"),
        ("logs later", "logs later"),
        ("logs -p other web", "project logs web"),
        ("logs --grep x web", "project logs web"),
        ("exec db psql web", "project exec db psql web"),
        ("exec -T db psql", "project exec db psql"),
        ("exec --slot 1 db psql db", "exec notes_db psql db"),
        ("cp web db:/web", "project cp web db:/web"),
        ("port-forward db-primary 5432", "project port-forward db-primary 5432"),
        ("restart web", "project restart web"),
        ("restart", ""),
        ("restart web other", "restart web other"),
        ("ps web", "project ps web"),
        ("stats", "stats"),
        ("task why web-1", "task why notes_web.1"),
        ("service why web other db", "service why notes_web other notes_db"),
        ("service scale web=2 db=1", "service scale notes_web=2 notes_db=1"),
        ("service restore db", "service restore notes_db"),
        ("service create web", "service create web"),
        ("inspect --type service web", "inspect notes_web"),
        ("stack rollback", "stack rollback notes"),
        ("stack status other", "stack status other"),
    ],
)
def test_command_line_is_resolved(resolve, typed, meant):
    assert resolve(typed) == meant


def test_volume_is_resolved_to_its_name_in_the_file(notes, resolve):
    Path("compose.yaml").write_text(VOLUMES)
    assert resolve("volume backups pgdata") == "volume backups notes_pgdata"
    assert resolve("volume move pgdata.2 pgdata") == "volume move notes_pgdata.2 pgdata"
    assert resolve("volume backup files other") == "volume backup uploads other"
    assert resolve("volume restore --node w1 --backup 1a2b pgdata") == "volume restore pgdata"


def test_host_path_can_be_inspected(notes):
    notes.responses["/shoal/volumes"] = [{"Name": "/srv/notes/db", "Beside": "notes/db"}]
    for name in ("./db", "/srv/notes/db"):
        assert notes.run(f"volume inspect -f {{{{.Status.Beside}}}} {name}") == (0, "notes/db\n")
    code, output = notes.run("volume inspect /srv/other")
    assert (code, "no such volume" in output) == (1, True)


def test_path_is_resolved_to_the_volume_that_status_lists_under_it(notes, resolve):
    claims = {
        "/srv/notes/db": "notes/db",
        "/srv/shop/db": "shop/db",
        "notes_folder-conf": "notes:conf",
        "/srv/old/media": "notes/media",
        "/srv/notes/media": "notes/media",
    }
    notes.responses["/shoal/volumes"] = [{"Name": name, "Beside": claim} for name, claim in claims.items()]
    assert resolve("volume backups ./db") == "volume backups /srv/notes/db"
    assert resolve("volume move ./db/ w1") == "volume move /srv/notes/db w1"
    assert resolve("volume restore ./conf") == "volume restore notes_folder-conf"
    assert resolve("volume forget ./db") == ""
    assert commands_in(notes.run("volume forget ./db")[1]) == ["shoal volume forget /srv/notes/db"]
    for path in ("./media", "./other"):
        code, output = notes.run(f"volume backups {path}")
        assert (code, commands_in(output)) == (1, ["shoal volume ls --long"])


@pytest.mark.parametrize(
    ("line", "target", "response"),
    [
        ("logs db", "/containers/db/json", {"Id": "db12", "Name": "/db"}),
        ("exec db sh", "/services/db", {"ID": "x", "Spec": {"Name": "db"}}),
        ("service why db.1", "/services/db", {"ID": "x", "Spec": {"Name": "db"}}),
        ("inspect db", "/images/db/json", {"Id": "sha256:12"}),
        ("volume backup pgdata", "/volumes/pgdata", {"Name": "pgdata"}),
        ("volume backup pgdata", "/shoal/volumes", [{"Name": "pgdata"}]),
        ("volume restore pgdata", "/shoal/backups?volume=pgdata", [{"Volume": "pgdata"}]),
        ("volume restore pgdata", "/shoal/backups?volume=pgdata", ApiError(503, "repository is down")),
        ("service restore db", "/services/db", ApiError(500, "no answer")),
    ],
)
def test_name_stays_if_it_may_belong_to_something_else(notes, resolve, line, target, response):
    Path("compose.yaml").write_text(VOLUMES)
    assert resolve(line) != line
    notes.responses[target] = response
    assert resolve(line) == line


def test_hostname_of_another_replica_is_not_meant(notes, resolve):
    expected = resolve("exec db-1 ls")
    notes.responses["/containers/db-1/json"] = {"Id": "12", "Name": "/db.1.t", "Config": {"Hostname": "db-1"}}
    assert resolve("exec db-1 ls") == expected


def test_id_that_happens_to_start_with_the_name_is_not_meant(notes, resolve):
    notes.responses["/containers/db/json"] = {"Id": "db12", "Name": "/other"}
    assert resolve("exec db psql") == "project exec db psql"
    for line in ("kill db", "kill db other", "rm -f db", "rm -f web db"):
        assert resolve(line) == "", line
    assert resolve("kill web other") == "kill web other"


@pytest.mark.parametrize("source", ["name", ".env", "variable", "parent"])
def test_project_is_named_as_in_compose(resolve, tmp_path, monkeypatch, source):
    monkeypatch.chdir(tmp_path / "notes" / "src")
    if source == "parent":
        Path("../compose.yaml").write_text(COMPOSE)
    else:
        Path("compose.yaml").write_text(f"name: notes{COMPOSE}" if source == "name" else COMPOSE)
    if source == ".env":
        Path(".env").write_text("COMPOSE_PROJECT_NAME=notes")
    if source == "variable":
        monkeypatch.setenv("COMPOSE_PROJECT_NAME", "notes")
    assert resolve("service why web") == "service why notes_web"


def test_unrelated_project_with_the_same_name_is_not_changed(notes, tmp_path, monkeypatch):
    (tmp_path / "other" / "notes").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "other" / "notes")
    Path("compose.yaml").write_text("services: {web: {image: other}, cache: {image: cache}}")
    code, output = notes.run("service scale -d web=0")
    assert (code, notes.writes) == (1, [])
    assert "different project" in output


def test_flags_with_short_names(notes):
    assert "notes_db.1" in notes.run("task ls --filter service=db")[1]
    assert "--depends-on notes_db" in notes.run("service update -d --depends-on db:service_started none")[1]


# -- errors and costs ----------------------------------------------------------------------------------------
def test_broken_file_leaves_the_original_error(notes):
    Path("compose.yaml").write_text("services: [")
    for line, expected in (("service why web", "no such service"), ("stack status", "requires 1 argument")):
        code, output = notes.run(line)
        assert (code, expected in output, "compose.yaml" in output) == (1, True, False), output


def test_advice_keeps_the_cluster_and_a_forced_removal_still_succeeds(notes):
    host = f"unix://{notes.socket}"
    notes.run(f"context create staging --docker host={host}")
    assert "`shoal --context staging service rm notes_web`" in notes.run("-c staging service rm web")[1]
    code, output = notes.run("rm -f web")
    assert (code, commands_in(output)[0].split()[:3]) == (0, ["shoal", "project", "rm"])


@pytest.mark.parametrize("line", ["service why web", "service logs web", "service restore db"])
def test_error_outside_the_project_names_the_full_name(notes, tmp_path, monkeypatch, line):
    monkeypatch.chdir(tmp_path)
    code, output = notes.run(line)
    assert code == 1
    assert f"notes_{line.split()[-1]}" in output


@pytest.mark.parametrize(
    "line",
    ["service why notes_web", "service ps notes_db", "stack ps notes", "volume backups pgdata", "task ls"],
)
def test_no_request_is_added_outside_a_project(notes, tmp_path, monkeypatch, line):
    monkeypatch.chdir(tmp_path)
    assert notes.run(line)[0] == 0
    requests = [*notes.requests]
    monkeypatch.setattr(resolve_command(main.RootCommand(), "shoal", line.split()).command, "names", None)
    assert notes.run(line)[0] == 0
    assert requests == notes.requests


def test_table_of_one_node_has_a_notice_only_in_a_project(notes, tmp_path, monkeypatch):
    notes.responses["/containers/json"] = []
    assert commands_in(notes.run("ps")[1]) == ["shoal project ps"]
    assert commands_in(notes.run("stats --no-stream")[1]) == ["shoal project stats"]
    assert notes.run("ps -q") == (0, "")
    monkeypatch.chdir(tmp_path)
    assert commands_in(notes.run("ps")[1]) == []
    assert notes.requests == [("GET", "/containers/json")]


@pytest.mark.parametrize(
    ("line", "expected", "is_inside"),
    [
        ("logs --errors web", "service logs --errors web", True),
        ("project logs --requests web", "service logs --requests web", True),
        ("history -p notes", "project history -p notes", True),
        ("history -p notes", "project history -p notes", False),
        ("status -p notes", "project status -p notes", False),
        ("volume rm -p notes web", "", False),
        ("logs --nonsense web", "", False),
    ],
)
def test_unknown_flag_names_the_command_that_accepts_it(notes, monkeypatch, line, expected, is_inside):
    if not is_inside:
        monkeypatch.chdir("..")
    code, output = notes.run(line)
    assert (code, re.findall("`shoal (.*?)`", output)) == (125, [expected] if expected else [])


def test_project_name_is_advised_only_where_it_is_enough(notes, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert "-p PROJECT" in notes.run("rollback")[1]
    assert "-p PROJECT" not in notes.run("up -d")[1]


@pytest.mark.parametrize(
    ("image", "is_local", "count"), [("web", False, 1), ("web", True, 0), ("alpine", False, 0)]
)
def test_run_advises_before_it_pulls_a_services_name(notes, monkeypatch, image, is_local, count):
    def execute(_command, session, _path, _parsed):
        session.warn("Pulling")
        if count:
            raise ApiError(404, "no such image")

    monkeypatch.setattr(Command, "execute", execute)
    notes.responses["/images/web/json"] = {"Id": "sha256:1"} if is_local else None
    before, started, after = notes.run(f"run {image} env")[1].partition("Pulling")
    assert (commands_in(before), commands_in(after)) == (["shoal project run web env"] * count, [])
    assert started
