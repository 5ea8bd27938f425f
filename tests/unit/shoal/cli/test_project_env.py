"""Stored variables, from the CLI and the console, against a real manager with simulated nodes."""

import io
import subprocess
from itertools import count
from pathlib import Path

import pytest

from shoal.cli import main
from shoal.cli.project import watch_session
from shoal.client.context import ClientContext
from shoal.console.stacks import StackOperations
from shoal_common.api.errors import NoLeader
from shoal_common.api.states import Kind
from tests.unit.shoal.cli.test_repeated_up import swarm as swarm  # noqa: PLC0414 - a fixture

pytestmark = pytest.mark.slow
COMPOSE = """
services:
  web:
    image: web
    environment: {COLOR: "${COLOR:-gray}", TAG: "${TAG:-none}"}
    secrets: [key]
    deploy: {update_config: {monitor: 1ms}}
    %s
secrets: {key: {environment: KEY}}
"""
NUMBERS = count()


class Shop:
    def __init__(self, swarm, directory, monkeypatch, capsys):
        self.name, self._swarm, self._patch, self._capsys = directory.name, swarm, monkeypatch, capsys
        self._host = f"unix://{swarm.socket}"
        self.console = StackOperations(ClientContext(host=self._host, tls=None, env={}, config_dir=directory))

    def run(self, line, *, code=0, stdin=b"", **env):
        with self._patch.context() as patch:
            patch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin)))
            for name, value in env.items():
                patch.setenv(name, value)
            actual = main.run_and_report(["-H", self._host, *line.split()])
        output = "".join(self._capsys.readouterr())
        assert actual == code, output
        return output

    def edit(self, extra):
        Path("compose.yaml").write_text(COMPOSE % extra)

    @property
    def deployed(self):
        """The environment of `web`, and the data of its secrets by target."""
        snapshot = self._swarm.local_snapshot()
        container = snapshot.get_by_name(Kind.SERVICE, f"{self.name}_web").spec.task_template.container
        secrets = {
            Path(item.file.name).name: snapshot.secrets[item.secret_id].spec.data.decode()
            for item in container.secrets
        }
        return dict(entry.split("=", 1) for entry in container.env) | secrets

    def list_stored(self, field="Value"):
        lines = self.run("project env ls --show-values --format {{.Name}}={{.FIELD}}".replace("FIELD", field))
        return dict(line.split("=", 1) for line in lines.splitlines())


@pytest.fixture
def shop(swarm, tmp_path, monkeypatch, capsys):
    (directory := tmp_path / f"shop{next(NUMBERS)}").mkdir()
    monkeypatch.chdir(directory)
    monkeypatch.setenv("PWD", str(directory))
    for name in ("KEY", "COLOR", "TAG"):
        monkeypatch.delenv(name, raising=False)
    Path(".env").write_text("KEY=live-key\nCOLOR=red\n")
    shop = Shop(swarm, directory, monkeypatch, capsys)
    shop.edit("")
    return shop


def test_stored_variables_replace_the_untracked_file_but_not_the_shell_or_a_committed_one(shop):
    shop.run("project env set KEY", stdin=b"stored-key\r\n")
    output = shop.run("up -d", TAG="v1")
    assert shop.deployed == {"COLOR": "gray", "TAG": "v1", "key": "stored-key"}
    assert all(
        text in output for text in ("KEY from the stored", "TAG from the shell", ".env is not used")
    ), output
    subprocess.run("git init -q && git add -f .env", shell=True, check=True)
    assert "COLOR: red" in shop.run("project config --stored")


def test_contradiction_stops_a_deployment_and_an_override_applies_once(shop):
    shop.run("project env set KEY=new-key UNUSED=1")
    for output in (shop.run("up -d -y", code=1, KEY="live-key"), shop.run("--env-file .env up -d", code=1)):
        assert all(
            text in output for text in (f"env set -p {shop.name} KEY", f"env unset -p {shop.name} KEY")
        ), output
        assert "-key" not in output
        assert output.index("-p PROJECT") < output.index("env set")
    assert "-p PROJECT" not in shop.run(f"-p {shop.name} --env-file .env up -d", code=1)
    shop.run("up --dry-run --env KEY", KEY="other")
    shop.run("up -d --env KEY=once", KEY="other", UNUSED="2")
    assert (shop.deployed["key"], shop.list_stored("Status")["KEY"]) == ("once", "waiting")
    shop.run("up -d", KEY="new-key")
    assert (shop.deployed["key"], shop.list_stored("Status")["KEY"]) == ("new-key", "deployed")


def test_only_up_deploys_a_change_and_a_rollback_leaves_it_stored(shop):
    shop.run("project env import .env")
    shop.run("up -d")
    shop.run("project env set KEY=new-key")
    assert f"env apply -p {shop.name}" in shop.run("status")
    shop.run("project restart web")
    assert shop.deployed["key"] == "live-key"
    shop.run("up -d")
    assert shop.deployed["key"] == "new-key"
    assert f"env apply -p {shop.name}" not in shop.run("status")
    assert "stored value of KEY." in shop.run("rollback --to 1")
    assert (shop.deployed["key"], shop.list_stored()["KEY"]) == ("live-key", "new-key")


@pytest.mark.parametrize(("extra", "lost"), [("", "COLOR"), ("env_file: .env", "COLOR, EXTRA")])
def test_switch_stops_before_it_loses_a_value_and_otherwise_restarts_nothing(shop, extra, lost):
    shop.edit(extra)
    Path(".env").write_text("KEY=live-key\nCOLOR=red\nEXTRA='a $b'")
    shop.run("up -d")
    shop.run("project env set KEY=live-key")
    assert f"lose the deployed value of {lost};" in shop.run("up -d", code=1)
    shop.run("project env import .env")
    Path(".env").unlink()
    assert "~" not in shop.run("up -d")
    extra_state = "deployed" if extra else "unused"
    assert shop.list_stored("Status") == {"COLOR": "deployed", "EXTRA": extra_state, "KEY": "deployed"}


def test_env_file_that_is_stored_in_utf16_keeps_working(shop):
    shop.edit("env_file: web.env")
    shop.run("project env import --as web.env -", stdin="CITY=Köln\r\n".encode("utf-16"))
    shop.run("project env set KEY=stored")
    shop.run("up -d")
    assert shop.deployed["CITY"] == "Köln"


def test_stored_files_serve_a_checkout_that_lacks_them_or_has_others(shop):
    shop.edit("env_file: web.env\n    volumes: ['./tls.key:/tls.key:ro', './.env:/app/.env']")
    Path("web.env").write_text("URL=db://${KEY}")
    shop.run("project env import web.env")
    shop.run("project env import --as tls.key -", stdin=b"private\n")
    shop.run("project env set KEY=stored")
    Path("web.env").unlink()
    shop.run("up -d")
    assert (
        shop.deployed.items()
        >= {"URL": "db://stored", "tls.key": "private\n", ".env": "KEY=stored\n"}.items()
    )
    shop.run("project env import --yes --as tls.key -", stdin=b"renewed\n")
    shop.run("project restart web")
    assert shop.deployed["tls.key"] == "private\n"
    shop.run("project env unset --yes web.env ./tls.key")
    assert shop.run("project env ls --quiet") == "KEY\n"


def test_stack_file_withholds_a_stored_value_that_no_service_shows(shop, swarm):
    shop.edit("\n  debug: {profiles: [debug], command: '$TARGET $COLOR', build: {args: [A=$LICENSE]}}")
    shop.run("project env set KEY=stored COLOR=blue TARGET=backstage LICENSE=paid")
    shop.run("project create")
    shown = swarm.local_snapshot().stacks[shop.name].spec.variables
    assert shown == {"COLOR": "blue", "TARGET": None, "LICENSE": None}


def test_import_guards_against_the_wrong_project_and_never_prints_a_value(shop):
    shop.run("project env set --yes KEY=stored")
    for text in (
        "KEY=hunter2",
        "COMPOSE_PROJECT_NAME=other\nA=1",
        "A=x$hunter2",
        "A=1\nhunter2+/",
        "hunter2",
    ):
        assert "hunter2" not in shop.run("project env import -", stdin=text.encode(), code=1)
    shop.run("project env set KEY", code=1)
    shop.run("project env set COMPOSE_PROJECT_NAME=other", code=1)
    shop.run("-p other project env -f compose.yaml set KEY=other")
    assert shop.list_stored() == {"KEY": "stored"}


def test_plan_names_a_removed_hostname_and_other_env_files(shop):
    shop.edit("x-shoal: {web: ['${COLOR}.example.org=80']}")
    Path("staging").write_text("KEY=test-key\nCOLOR=blue")
    shop.run("project create")
    output = shop.run("--env-file staging up --dry-run")
    assert all(
        text in output for text in ("removes hostname red.example.org", "uses staging", "stop serving")
    ), output
    assert "stop serving" not in shop.run("up --dry-run", COLOR="blue")
    output = shop.run("-p staging up --dry-run", code=1)
    assert f"variables of {shop.name}" in output
    assert "--web-rm" not in output


def test_console_keeps_a_secret_without_a_value_and_prefers_stored_values_to_its_form(shop):
    shop.run("up -d")
    payload = {"stack": shop.name, "isProject": True, "text": COMPOSE % "", "variables": {"COLOR": "pink"}}
    assert shop.console.validate(payload)["variables"]["KEY"] is False
    payload["present"] = {"secret": [f"{shop.name}_key"]}
    assert "refusal" not in shop.console.deploy(payload)
    assert shop.deployed == {"COLOR": "pink", "TAG": "none", "key": "live-key"}
    preview = shop.console.plan(payload)
    shop.console.change_variables({"stack": shop.name, "envFile": "KEY=new-key\nCOLOR=blue"})
    assert (
        shop.console.deploy(payload | {"precondition": preview["precondition"]})["refusal"]["code"]
        == "plan_stale"
    )
    assert "refusal" not in shop.console.deploy(payload)
    assert shop.deployed == {"COLOR": "blue", "TAG": "none", "key": "new-key"}
    shop.console.change_variables({"stack": shop.name, "values": {"COLOR": None}})
    # The page fills in the deployed value.
    assert "refusal" not in shop.console.deploy(payload | {"variables": {"COLOR": "blue"}})
    assert shop.deployed["COLOR"] == "gray"


def test_first_stored_variable_is_applied_and_the_next_up_still_asks_before_it_drops_a_value(shop):
    Path(".env").write_text("KEY=live-key\nTAG=v1\n")
    shop.run("up -d")
    shop.run("project env set COLOR=green TYPO=1")
    assert shop.list_stored("Status") == {"COLOR": "waiting", "TYPO": "unused"}
    shop.run("project env apply --detach")
    assert shop.deployed == {"COLOR": "green", "TAG": "v1", "key": "live-key"}
    shop.run("project env set KEY=live-key")
    assert "lose the deployed value of TAG;" in shop.run("up -d", code=1)


@pytest.mark.parametrize("is_project", [True, False])
def test_console_keeps_and_masks_a_password_inside_a_longer_value(shop, is_project):
    text = """services:
  web:
    image: web
    environment: {URL: "db://${USER_NAME}:${PASSWORD}@db", PAIR: "${A_KEY}/${B_KEY}", STEP: "1"}
    command: serve --auth=${TOKEN}
"""
    values = {"PASSWORD": "s3:c@r{et", "TOKEN": "t0ken", "A_KEY": "left", "B_KEY": "right"}
    payload = {"stack": shop.name, "isProject": is_project, "text": text, "variables": {"USER_NAME": "app"}}

    def with_values(**more):
        return payload | {"variables": payload["variables"] | more}

    assert "refusal" not in shop.console.deploy(with_values(**values))
    before = shop.deployed
    payload["text"] = text.replace('"1"', '"2"').replace("serve", "run")
    preview = shop.console.plan(with_values(TOKEN="other"))
    assert not any(value in str(preview) for value in (*values.values(), "other"))
    assert preview["kept"] == ["A_KEY", "B_KEY", "PASSWORD"]
    assert "refusal" not in shop.console.deploy(with_values(B_KEY="right"))
    assert shop.deployed == before | {"STEP": "2"}

    assert "refusal" not in shop.console.deploy(with_values(A_KEY="has/separator"))
    assert shop.console.deploy(payload)["refusal"]["code"] == "confirmation_required"
    assert shop.deployed["PAIR"] == "has/separator/right"


@pytest.mark.parametrize("reference", ["${KEY:?}", "${KEY}"])
def test_without_a_leader_no_stored_value_is_called_missing(shop, swarm, monkeypatch, reference):
    async def read():
        raise NoLeader("disk is full")

    Path(".env").unlink()
    shop.edit(f"user: '{reference}'")
    shop.run("project env set KEY=stored")
    shop.run("up -d")
    monkeypatch.setattr(swarm, "read", read)
    commands = ("up -d", "up --dry-run", "down -v -y", "project run web", "project restart", "project watch")
    for command in (*commands, "project config --stored", "project env unset KEY", "project stop"):
        output = shop.run(command, code=1)
        assert "disk is full" in output, command
        assert "KEY" not in output, command
    for command in ("project build", "project push", "project pull --policy missing --ignore-pull-failures"):
        output = shop.run(command, code=int("?" in reference))
        assert "disk is full" in output.splitlines()[0], command
        assert "missing" not in output, command
    assert "user: local" in shop.run("project config", KEY="local")


def test_watch_deploys_with_a_value_that_was_rotated_meanwhile(shop, monkeypatch):
    class Watcher:
        def __init__(self, *arguments):
            self.redeploy = arguments[-1]

        def run(self, _):
            shop.run("project env set KEY=new-key")
            self.redeploy("web", {})

    monkeypatch.setattr(watch_session, "ProjectWatcher", Watcher)
    monkeypatch.setattr(watch_session.build, "build_all", lambda *_: {"web": "localhost/web"})
    shop.edit("develop: {watch: [{path: ., target: /app, action: sync}]}")
    shop.run("project env import .env")
    shop.run("project watch")
    assert shop.deployed["key"] == "new-key"
