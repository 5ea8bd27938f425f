"""A command from another tool fails with the name of the command that does the job."""

import pytest

from shoal.cli import main
from shoal.cli.framework import suggestions
from shoal.cli.framework.command import Invocation
from shoal.cli.session import Session
from shoal.client.connection.contexts import Context, ContextStore
from shoal.client.connection.endpoint import DEFAULT_HOST
from shoal.client.errors import DaemonUnavailable
from shoal_common.text.suggestion import fill_template
from tests.remedies.commands import commands_in, parse

GUESSES = {
    "up": "deploy, redeploy, deplyo, project deploy, config set A=b, config:set A=b, domains:add a.org, certs",
    "down": "apps:destroy, destroy, project destroy",
    "rollback": "releases rollback, releases:rollback, undo",
    "status": "open, details, app details, apps:info, checks list, health, dns show, caddy config",
    "exec": "ssh console, ssh web, shell web, pg:psql, postgres connect, service exec web sh, project shell",
    "port-forward": "proxy 5432, tunnel",
    "console": "dashboard",
    "whoami": "auth whoami",
    "cluster create": "setup, launch, init, machine init root@host, server bootstrap",
    "cluster restore": "cluster backup restore",
    "cluster upgrade": "upgrade",
    "context ls": "ctx ls, cluster ls",
    "node add": "machine add root@host, machines create",
    "node ls": "machine ls, machines list, nodes, ips list",
    "node rm": "machine rm vps2, machines destroy",
    "project config": "env, config:get A, config --services",
    "project exec": "app exec web sh, ps:exec",
    "project history": "releases, releases:info",
    "project logs": "app logs, accessory logs db",
    "project ls": "ls, apps list",
    "project ps": "app containers",
    "project restart": "apps restart, ps:restart, service restart web, accessory reboot db",
    "project scale": "scale web=3, scale count 3, ps:scale web=2",
    "project stop": "maintenance:on, service stop web, ps:stop",
    "project watch": "watch",
    "secret ls": "secrets, secrets list",
    "secret rm": "secrets unset A, secret delete a",
    "secret update": "secrets set A=b, secret set A=b",
    "service logs": "proxy logs",
    "service ls": "services",
    "service restore": "restore db, pg:backups:restore",
    "service why": "why web, status web",
    "system prune": "prune",
    "volume backups": "backup, backups, pg:backups, pg:backups:capture, volumes snapshots list",
    "volume ls": "volumes, volumes list",
}


@pytest.fixture
def error_of(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))

    def run(line):
        assert main.run_and_report(["-H", str(tmp_path / "none.sock"), *line.split()]) not in (0, 70)
        return capsys.readouterr().err.partition("\n\nUsage:")[0].partition("\n")[2]

    return run


@pytest.mark.parametrize(("command", "lines"), GUESSES.items())
def test_guess_names_the_command(error_of, command, lines):
    for line in lines.split(", "):
        assert f"shoal {command}" in [parse(found).path for found in commands_in(error_of(line))], line


def test_every_phrase_leads_to_commands_that_exist():
    root = main.RootCommand()
    for phrases, template in suggestions.JOBS.items():
        advice = fill_template(template)
        assert [parse(command) for command in commands_in(advice)]
        for phrase in phrases.split(", "):
            assert commands_in(suggestions.suggest(root, root, "shoal", phrase.split())) == commands_in(
                advice
            )


@pytest.mark.parametrize(("line", "word"), [("servce ls", "service"), ("service log", "logs")])
def test_typo_is_still_corrected(error_of, line, word):
    assert error_of(line).endswith(f"Did you mean `{word}`?")


@pytest.mark.parametrize("line", [":", "zzzz", "zzzz ls", "service :", "é:ü"])
def test_nonsense_gets_no_suggestion(error_of, line):
    assert "`" not in error_of(line)


def test_computer_without_a_daemon_is_told_how_to_get_a_cluster(tmp_path, monkeypatch):
    def fail(*_):
        raise DaemonUnavailable(DEFAULT_HOST)

    def advise():
        session = Session(host=None, tls=None, env={}, config_dir=tmp_path)
        with pytest.raises(DaemonUnavailable) as failure:
            main._dispatch(session, main.RootCommand(), Invocation(main.RootCommand(), "shoal up", ()))
        return commands_in(failure.value.message)

    monkeypatch.setattr(main, "run_invocation", fail)
    monkeypatch.setattr(main, "_DAEMON_DIRECTORIES", (tmp_path / "data",))
    assert advise() == ["shoal cluster create USER@HOST"]
    ContextStore(tmp_path).save(Context("prod", "ssh://localhost"), {})
    assert "shoal context use NAME" in advise()
    (tmp_path / "data").mkdir()
    assert advise() == []
