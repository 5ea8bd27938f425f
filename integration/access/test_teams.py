"""Two teams on one swarm, by Docker's own client: each does what is theirs, and finds nothing of the
other's.
"""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from http.client import IncompleteRead
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from integration.access import source_checks
from integration.access.terminal_checks import Loop, run_in_terminal
from node_agent.docker_api.http.audit_context import parse_actor_name
from shoal.client.connection.endpoint import parse_endpoint
from shoal.console.api_client import DaemonClient as ConsoleDaemon
from shoal.console.live import StreamMultiplexer
from shoal_common.api.specs import STACK_LABEL
from testkit.api_client import ClientResponse, Connection, filtered, send_request
from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed, output, run
from testkit.engine_choice import skip_without_dockerd
from testkit.forked_cli import shoal
from testkit.git_server import Repository, serve_repository
from testkit.inventory.team_routes import REQUIRED_ROLES
from testkit.restic_repository import make_repository
from testkit.team_images import share_image
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
PORT = 2390
STACK = """
services:
  web:
    image: shoal-lab
    command: sh -c 'echo "$$HOSTNAME says hello"; exec sleep 100000'
    stop_grace_period: 1ms
    deploy: {{resources: {{limits: {{cpus: "0.5", memory: 32M}}}}}}
    secrets: [key]
    configs: [conf]
    volumes: ["data:/data"]
volumes: {{data: {{}}}}
secrets: {{key: {{file: {file}}}}}
configs: {{conf: {{file: {file}}}}}
"""


class Person(NamedTuple):
    """A person with Docker's client and a token."""

    socket: Path
    config: Path
    token: str

    def docker(self, *words: str) -> str:
        return run(("docker", "--config", str(self.config), "-H", f"unix://{self.socket}", *words))

    def shoal(self, *words: str) -> str:
        return output(shoal("--config", str(self.config), "-H", f"unix://{self.socket}", *words))

    def refused(self, *words: str) -> str:
        with pytest.raises(CommandFailed) as failed:
            self.docker(*words)
        return failed.value.output

    def ask(self, method: str, target: str, body: object = None) -> ClientResponse:
        return send_request(
            self.socket, method, target, body, headers={"Authorization": f"Bearer {self.token}"}
        )


class World(NamedTuple):
    manager: Daemon
    people: Mapping[str, Person]


@pytest.fixture(scope="module")
def world(archive: Path) -> Iterator[World]:
    folder = Path(tempfile.mkdtemp(prefix="shoal-teams-"))
    door = folder / "teams.sock"
    with Cluster("teams", folder, network="10.96.0") as cluster:
        manager = cluster.bring_up(
            "--team-host",
            f"unix://{door}",
            "--team-host",
            f"tcp://0.0.0.0:{PORT}",
            managers=1,
            workers=0,
            archive=archive,
        )
        for team in ("shop", "bank"):
            manager.shoal("team", "create", team, "--stack", team)
        share_image(manager, "shop", "bank")
        people = {}
        for name, team, role in (
            ("ann", "shop", "deploy"),
            ("eve", "shop", "view"),
            ("kim", "shop", "lead"),
            ("bob", "bank", "deploy"),
        ):
            token = manager.shoal("user", "token", name, "--team", team, "--role", role).strip()
            (folder / name).mkdir()
            (folder / name / "config.json").write_text(
                json.dumps({"HttpHeaders": {"Authorization": f"Bearer {token}"}})
            )
            people[name] = Person(door, folder / name, token)
        for name, stack in (("ann", "shop"), ("bob", "bank")):
            file = folder / f"{stack}.yml"
            file.write_text(STACK.format(file=file))
            people[name].docker(
                "stack", "deploy", "--detach=true", "--resolve-image", "never", "-c", str(file), stack
            )
        for stack in ("shop", "bank"):
            manager.wait_running(f"{stack}_web", 1)
        yield World(manager, people)
    shutil.rmtree(folder, ignore_errors=True)


def test_token_limits_a_client_on_the_administrators_socket(world: World, tmp_path: Path) -> None:
    plugins = Path(__file__).parents[2] / ".engines/buildx/bin"
    (tmp_path / "config.json").write_text(json.dumps({"cliPluginsExtraDirs": [str(plugins)]}))

    def run_as(variable: str, *args: str) -> str:
        flags = ("--config", str(tmp_path), "-H", world.manager.url)
        if args[0] == "buildx":  # a plugin replaces the process, which the fork server cannot follow
            return run(("env", variable, sys.executable, "-m", "shoal.cli.main", *flags, *args))
        name, _, value = variable.partition("=")
        return output(shoal(*flags, *args, env={**os.environ, name: value}))

    viewer = f"SHOAL_TOKEN={world.people['eve'].token}"
    assert run_as(viewer, "service", "ls", "--format", "{{.Name}}").split() == ["shop_web"]
    with pytest.raises(CommandFailed, match="permission denied"):
        run_as(viewer, "swarm", "join-token", "manager")
    with pytest.raises(CommandFailed, match="unset SHOAL_TOKEN"):
        run_as(viewer[:-1], "service", "ls")
    if plugins.exists():
        (tmp_path / "Dockerfile").write_text("FROM scratch\nCOPY Dockerfile /\n")
        build = ("buildx", "build", "--quiet", str(tmp_path))
        with pytest.raises(CommandFailed):
            run_as(viewer, *build)
        token = world.manager.shoal("user", "token", "root2", "--team", "shop", "--role", "admin").strip()
        assert "sha256:" in run_as(f"SHOAL_TOKEN={token}", *build)
        world.manager.shoal("team", "remove", "shop", "root2")
    # A reverse proxy may forward its own credentials.
    assert "bank_web" in run_as("DOCKER_CUSTOM_HEADERS=Authorization=Bearer a.b.c", "service", "ls")


async def test_a_removed_member_sees_why_the_console_stream_ended(world: World) -> None:
    token = world.manager.shoal("user", "token", "o'hara+ci@example.org", "--team", "shop").strip()
    door = parse_endpoint(f"unix://{world.people['ann'].socket}")
    daemon = ConsoleDaemon(door._replace(headers=(("Authorization", f"Bearer {token}"),)))
    messages = []

    async def receive(text: str) -> None:
        if not messages:
            await asyncio.to_thread(world.manager.shoal, "team", "remove", "shop", "o'hara+ci@example.org")
        messages.append(json.loads(text))

    try:
        await StreamMultiplexer(daemon, SimpleNamespace(send_str=receive))._stream(1, "events", {})
    finally:
        daemon.close()
        world.manager.shoal("user", "rm", "o'hara+ci@example.org")
    assert messages[-1]["status"] == 403
    assert "shoal team add" in messages[-1]["ended"]


def test_automatic_rollback_does_not_act_for_a_demoted_administrator(world: World, tmp_path: Path) -> None:
    manager, file = world.manager, tmp_path / "stack.yml"
    token = manager.shoal("user", "token", "max", "--team", "shop", "--role", "admin").strip()
    (tmp_path / "config.json").write_text(json.dumps({"HttpHeaders": {"Authorization": f"Bearer {token}"}}))
    client = ("--config", str(tmp_path), "-H", f"unix://{world.people['ann'].socket}")
    for command in ("sleep 9999", "sh -c 'until test -e /crash; do sleep 1; done; exit 1'"):
        deploy = {"restart_policy": {"condition": "none"}, "update_config": {"monitor": "500ms"}}
        web = {"image": "shoal-lab", "command": command, "stop_grace_period": "0s", "deploy": deploy}
        file.write_text(json.dumps({"services": {"web": web}}))
        flags = ("--detach=false", "--resolve-image=never", "--rollback-on-failure", "-c", str(file))
        output(shoal(*client, "stack", "deploy", *flags, "ops"))
    try:
        manager.shoal("team", "add", "shop", "max", "--role", "view")
        container = manager.wait_running("ops_web", 1)[0]["Status"]["ContainerStatus"]["ContainerID"]
        manager.docker("exec", "--detach", container, "touch", "/crash")
        (problem,) = wait_until(lambda: manager.problems("deployment_failed"), what="the deployment fails")
        assert "rollback_failed" in problem["Details"].values()
    finally:
        manager.shoal("stack", "rm", "ops")
        manager.shoal("user", "rm", "max")


def test_members_work_on_their_stack(world: World) -> None:
    ann, eve = world.people["ann"], world.people["eve"]
    assert ann.docker("service", "ls", "--format", "{{.Name}}").split() == ["shop_web"]
    container = ann.docker("ps", "-q").strip()
    hostname = ann.docker("exec", container, "hostname").strip()
    wait_until(
        lambda: f"{hostname} says hello" in eve.docker("service", "logs", "shop_web"), what="the log is there"
    )
    assert eve.docker("stack", "ps", "--format", "{{.Node}}", "shop").split() == ["m1"]
    assert "shop_web" in ann.docker("service", "scale", "--detach", "shop_web=2")
    world.manager.wait_running("shop_web", 2)
    for words in (
        ("service", "scale", "shop_web=1"),
        ("exec", container, "true"),
        ("secret", "rm", "shop_key"),
        ("stack", "rm", "shop"),
    ):
        eve.refused(*words)


def test_host_is_out_of_reach(world: World) -> None:
    ann = world.people["ann"]
    container = ann.docker("ps", "-q").strip().split()[0]
    assert "administrator" in ann.refused("exec", "--privileged", container, "true")
    for mount in ("type=bind,source=/,target=/host", "type=volume,source=bank_data,target=/data"):
        said = ann.refused(
            "service",
            "create",
            "--detach",
            "--no-resolve-image",
            "--name",
            "shop_x",
            "--mount",
            mount,
            "shoal-lab",
        )
        assert "administrator" in said
    for words in (
        ("run", "shoal-lab"),
        ("volume", "prune", "-f"),
        ("images",),
        ("node", "update", "--availability", "drain", "m1"),
    ):
        assert mentions(ann.refused(*words), "permission denied", "administrator")
    for words in (
        ("swarm", "join-token", "manager"),
        ("swarm", "unlock-key"),
        ("plugin", "ls"),
    ):
        assert mentions(ann.refused(*words), "permission denied", "administrator")


def test_a_folder_of_the_host_stays_one_by_the_name_of_a_volume(world: World, tmp_path: Path) -> None:
    """A user made the volume by hand, and an administrator uses it in a service of the team."""
    manager, ann = world.manager, world.people["ann"]
    options = [f"--opt={one}" for one in ("type=none", "o=bind", f"device={tmp_path}")]
    manager.docker("volume", "create", *options, "shop_files")
    mount = ("--mount", "type=volume,source=shop_files,target=/h", "--network", "shop_default")
    create = ("service", "create", "--detach", "--no-resolve-image", *mount)
    manager.docker(*create, "--name", "shop_agent", "shoal-lab", "sleep", "100000")
    manager.wait_running("shop_agent", 1)
    (task,) = manager.tasks("shop_agent")

    def is_closed() -> bool:
        try:
            ann.docker("exec", f"shop_agent.1.{task['ID']}", "true")
        except CommandFailed as refused:
            return "grants host access" in refused.output
        return False

    wait_until(is_closed, what="the manager knows what the volume is")
    assert "grants host access" in ann.refused(*create, "--name", "shop_x", "shoal-lab")
    ann.docker("service", "rm", "shop_agent")


def test_the_volumes_of_a_stack_are_its_teams(world: World) -> None:
    manager, ann, eve = world.manager, world.people["ann"], world.people["eve"]
    manager.docker("volume", "create", "shop_old")
    assert eve.docker("volume", "ls", "-q").split() == ["shop_data", "shop_old"]
    assert mentions(eve.refused("volume", "rm", "shop_old"), "role", "deploy")
    assert ann.docker("volume", "rm", "shop_old").split() == ["shop_old"]
    assert "volume is in use" in ann.refused("volume", "rm", "shop_data")
    assert "no such volume" in ann.refused("volume", "rm", "bank_data")
    assert ann.docker("volume", "inspect", "--format", "{{.Name}}", "shop_data").split() == ["shop_data"]
    (volume,) = ann.ask("GET", "/system/df").body["Volumes"]
    assert (volume["Name"], volume["UsageData"]["Size"]) == ("shop_data", 0)


def test_strangers_find_nothing_by_any_request(world: World) -> None:
    """Each request is made about the things of the other team, by id and by name."""
    manager, bob = world.manager, world.people["bob"]
    (task,) = (one for one in manager.tasks("shop_web")[:1])
    ours = {
        "services": manager.get("/services/shop_web")["ID"],
        "tasks": task["ID"],
        "secrets": manager.get("/secrets/shop_key")["ID"],
        "configs": manager.get("/configs/shop_conf")["ID"],
        "networks": manager.get("/networks/shop_default")["Id"],
        "containers": task["Status"]["ContainerStatus"]["ContainerID"],
        "exec": manager.get("/info")["ID"],
        "stacks": "shop",
        "volumes": "shop_data",
        "nodes": "none",
    }
    names = {
        "services": "shop_web",
        "secrets": "shop_key",
        "configs": "shop_conf",
        "networks": "shop_default",
    }
    before = _facts(manager)
    for method, pattern in REQUIRED_ROLES:
        kind = next((part for part in pattern.split("/") if part in ours), "")
        for one in dict.fromkeys((ours.get(kind, "x"), names.get(kind, "x"))):
            target = pattern.replace("{id}", one).replace("{name}", one).replace("{name:*}", "shop")
            if "{" not in pattern or "distribution" in pattern:
                continue
            answer = bob.ask(
                method, f"{target}?version=1&stdout=1&path=/", {} if method in ("POST", "PUT") else None
            )
            assert answer.status in (400, 403, 404), f"{method} {target}: {answer}"
    lists = (
        "/services",
        "/tasks",
        "/secrets",
        "/configs",
        "/networks",
        "/containers/json",
        "/volumes",
        "/system/df",
        "/events?since=0&until=1",
    )
    for target in (
        *lists,
        "/info",
        *(f"/shoal/{name}" for name in ("status", "usage", "teams", "whoami", "audit")),
    ):
        assert not names_shop(bob.ask("GET", target).body), target
    assert _facts(manager) == before


def names_shop(said: object) -> bool:
    """True if an answer has something of that team. A random id may have the same letters."""
    return "shop" in re.sub(r"\b[0-9a-z]{25}\b", "an id", json.dumps(said))


def _facts(manager: Daemon) -> list[Any]:
    kinds = ("services", "secrets", "configs")
    return [(one["ID"], one["Version"]) for kind in kinds for one in manager.get(f"/{kind}")]


def test_everybody_sees_who_changed_their_stacks(world: World) -> None:
    world.manager.shoal("service", "update", "--detach", "--label-add", "a=b", "bank_web")
    bob = world.people["bob"]
    told = bob.ask("GET", "/shoal/audit").body
    asked = bob.ask("GET", filtered("/shoal/audit", user=["bob"], stack=["bank"])).body
    assert {parse_actor_name(one["By"]) for one in told if "Outcome" not in one} == {"bob", "root"}
    assert asked == [one for one in told if one["By"] == "bob on m1"] != []
    assert [one["By"] for one in told if one["What"] == "service create bank_web"] == ["bob on m1"]
    assert [one["By"] for one in told if one["What"].startswith("service update bank_web")] == ["root on m1"]
    assert not names_shop(told)
    assert {"team create shop", "service create shop_web"} <= set(
        world.manager.shoal("audit", "--format", "{{.What}}").splitlines()
    )
    assert "root on m1" in world.manager.shoal("service", "history", "bank_web")


def test_members_find_out_what_they_may_do_and_use(world: World) -> None:
    bob = world.people["bob"].ask("GET", "/shoal/whoami").body
    (bank,) = bob["Teams"]
    assert (bob["Name"], bob["Administrator"], bob["Proof"]) == (
        "bob",
        False,
        {"Kind": "token", "ExpiresAt": None},
    )
    assert (bank["Members"], bank["UsedCPU"], bank["UsedMemory"]) == (
        {"bob": "deploy"},
        500_000_000,
        32 << 20,
    )
    assert world.people["bob"].ask("GET", "/shoal/teams").body == [bank]
    assert world.people["bob"].ask("GET", "/info").body["Labels"] == [
        "team.bank=deploy stacks=bank cpus=0.5/any memory=32MiB/any"
    ]
    assert [one["Name"] for one in world.manager.get("/shoal/teams")] == ["bank", "shop"]


def test_the_lead_of_a_team_chooses_its_people(world: World) -> None:
    ann, kim = world.people["ann"], world.people["kim"]
    zoe = "/shoal/teams/shop/members/zoe"
    assert ann.ask("PUT", f"{zoe}?role=view").status == 403
    assert kim.ask("PUT", f"{zoe}?role=admin").status == 403
    assert kim.ask("PUT", f"{zoe}?role=deploy").status == 204
    (shop,) = kim.ask("GET", "/shoal/teams").body
    assert shop["Members"] == {"ann": "deploy", "eve": "view", "kim": "lead", "zoe": "deploy"}
    assert kim.ask("DELETE", zoe).status == 204


def test_a_certificate_names_its_person(world: World, tmp_path: Path) -> None:
    manager, folder = world.manager, tmp_path / "zoe"
    manager.shoal("team", "add", "bank", "zoe")
    manager.shoal("user", "cert", "zoe", "--output", str(folder))
    files = (
        f"--tls{what}={folder}/{name}.pem"
        for what, name in (("cacert", "ca"), ("cert", "cert"), ("key", "key"))
    )
    words = (
        "docker",
        "--tlsverify",
        *files,
        "-H",
        f"tcp://{manager.address}:{PORT}",
        "service",
        "ls",
        "--format",
        "{{.Name}}",
    )
    command = manager.host.command(*words)
    assert run(command).split() == ["bank_web"]
    manager.shoal("user", "rm", "zoe")
    with pytest.raises(CommandFailed, match="has been revoked"):
        run(command)


def test_without_a_team_there_is_nothing(world: World) -> None:
    door, nobody = world.people["bob"].socket, {"Authorization": "Bearer wrong"}
    assert send_request(door, "GET", "/services", headers=nobody).status == 401
    assert send_request(door, "GET", "/services").code == "user_not_in_team"
    assert os.stat(door).st_mode & 0o777 == 0o666


def test_a_removed_person_loses_what_is_open(world: World) -> None:
    manager = world.manager
    token = manager.shoal("user", "token", "tim", "--team", "shop", "--role", "view").strip()
    tim = world.people["eve"]._replace(token=token)
    assert tim.ask("GET", "/services").status == 200
    reader = Connection(tim.socket)
    try:
        following = reader.begin("GET", "/events", headers={"Authorization": f"Bearer {token}"})
        manager.shoal("user", "rm", "tim")
        with suppress(IncompleteRead):
            following.read()  # ends, as the connection is cut
    finally:
        reader.close()
    assert tim.ask("GET", "/services").status == 401


def test_the_log_of_a_removed_service_is_left_to_its_team(world: World) -> None:
    manager, ann, bob = world.manager, world.people["ann"], world.people["bob"]
    manager.shoal("swarm", "update", "--keep-logs", "1d,10MB")
    quick = ("--detach", "--no-resolve-image", "--stop-grace-period", "0s")
    said = ("shoal-lab", "sh", "-c", "echo the first error; exec sleep 100000")
    ann.docker("service", "create", *quick, "--network", "shop_default", "--name", "shop_gone", *said)
    manager.wait_running("shop_gone", 1)
    wait_until(lambda: "error" in manager.docker("service", "logs", "shop_gone"), what="it has said that")
    ann.docker("service", "rm", "shop_gone")
    asked = "/services/shop_gone/logs?stdout=1&kept=1&grep=first"
    wait_until(lambda: "the first error" in str(ann.ask("GET", asked).body), what="the log was kept")
    assert "shop_gone.1." in manager.shoal("service", "logs", "--since", "yesterday", "shop_gone")
    assert bob.ask("GET", asked).status == 404
    assert "no such" in ann.refused("service", "logs", "shop_gone")


@pytest.mark.soak
def test_a_member_pipes_data_through_project_run_over_tls(world: World, tmp_path: Path) -> None:
    manager, directory = world.manager, tmp_path / "una"
    manager.shoal("team", "add", "bank", "una", "--role", "deploy")
    manager.shoal("user", "cert", "una", "--output", str(directory))
    (tmp_path / "compose.yaml").write_text("{name: bank, services: {web: {image: shoal-lab}}}")
    client = manager.host.command(
        str(Path(sys.executable).with_name("shoal")),
        "--tlsverify",
        *(
            f"--tlscacert={directory}/ca.pem",
            f"--tlscert={directory}/cert.pem",
            f"--tlskey={directory}/key.pem",
        ),
        *("-H", f"tcp://{manager.address}:{PORT}"),
    )
    data = os.urandom(30_000_000)
    command = (*client, "project", "--file", str(tmp_path / "compose.yaml"), "run", "-T", "web", "cat")
    done = subprocess.run(command, input=data, capture_output=True, check=False, timeout=120)
    assert (done.returncode, len(done.stdout)) == (0, len(data)), done.stderr
    assert done.stdout == data
    manager.shoal("user", "rm", "una")


def test_member_cannot_take_over_a_container_name(world: World, tmp_path: Path) -> None:
    manager, member = world.manager, world.people["ann"]
    manager.shoal("team", "create", "cafe", "--stack", "cafe")
    share_image(manager, "cafe")
    manager.shoal("team", "add", "cafe", "ann", "--role", "deploy")

    def define(project: str, name: str) -> tuple[str, ...]:
        db = {"image": "shoal-lab", "command": "sleep 9999", "stop_grace_period": "1ms", "hostname": project}
        file = tmp_path / project / "compose.yaml"
        file.parent.mkdir(exist_ok=True)
        file.write_text(json.dumps({"name": project, "services": {"db": {**db, "container_name": name}}}))
        return "project", "--file", str(file)

    try:
        member.shoal(*define("cafe", "vault-db-1"), "up", "-d")
        assert manager.docker("exec", "vault-db-1", "hostname").strip() == "cafe"
        manager.shoal(*define("vault", "ledger"), "up", "-d")
        for client in (manager.docker, manager.shoal):
            assert client("exec", "vault-db-1", "hostname").strip() == "vault"
        assert "vault-db-1" not in manager.docker("ps", "--format", "{{.Names}}").split()
        with pytest.raises(CommandFailed, match='"ledger"'):
            member.shoal(*define("cafe", "ledger"), "up", "-d")
        with pytest.raises(CommandFailed, match='"vault-db-2"'):
            member.shoal(*define("cafe", "vault-db-1"), "run", "--name", "vault-db-2", "db", "true")
        member.shoal(*define("cafe", "db"), "up", "-d")
        short = shoal("-H", manager.url, "exec", "db", "hostname", cwd=tmp_path / "vault")
        assert output(short).strip() == "vault"
    finally:
        for project in ("cafe", "vault"):
            manager.shoal(*define(project, "unused"), "down")
        manager.shoal("team", "rm", "cafe")


def test_removal_commands_wait_for_a_members_tasks(world: World, tmp_path: Path) -> None:
    manager, file = world.manager, tmp_path / "compose.yaml"
    manager.shoal("team", "create", "wiki", "--stack", "wiki")
    share_image(manager, "wiki")
    token = manager.shoal("user", "token", "wes", "--team", "wiki", "--role", "deploy").strip()
    (tmp_path / "config.json").write_text(json.dumps({"HttpHeaders": {"Authorization": f"Bearer {token}"}}))
    member = Person(world.people["ann"].socket, tmp_path, token)
    # The process ignores SIGTERM, so its task outlives the service.
    service = {
        "image": "shoal-lab",
        "command": "sleep 1000",
        "stop_grace_period": "1h",
        "volumes": ["data:/data"],
    }
    file.write_text(json.dumps({"name": "wiki", "services": {"web": service}, "volumes": {"data": {}}}))

    member.shoal("up", "-d", "-f", str(file))
    (task,) = manager.tasks("wiki_web")
    member.docker("service", "rm", "wiki_web")
    kill = f"/containers/{task['Status']['ContainerStatus']['ContainerID']}/kill"
    assert [item["ID"] for item in member.ask("GET", "/tasks").body] == [task["ID"]]
    for path in ("/shoal/status", "/shoal/usage", "/shoal/volumes", f"/shoal/tasks/{task['ID']}/why"):
        assert member.ask("GET", path).status == 200, path
    assert world.people["bob"].ask("GET", f"/tasks/{task['ID']}").status == 404
    assert world.people["bob"].ask("POST", kill).status == 404
    assert member.ask("POST", kill).status == 204

    member.shoal("up", "-d", "-f", str(file))
    member.shoal("down", "--volumes", "--yes", "--timeout", "1", "-f", str(file))
    assert "wiki" not in manager.engine("volume", "ls") + manager.engine("ps", "-a")


def add_member(world: World, directory: Path, name: str, team: str, role: str) -> Person:
    token = world.manager.shoal("user", "token", name, "--team", team, "--role", role).strip()
    (directory / "config.json").write_text(json.dumps({"HttpHeaders": {"Authorization": f"Bearer {token}"}}))
    return Person(world.people["ann"].socket, directory, token)


def test_following_logs_ends_with_the_reason_when_the_role_changes(world: World, tmp_path: Path) -> None:
    member = add_member(world, tmp_path, "lou", "shop", "deploy")
    client = (
        sys.executable,
        "-m",
        "shoal.cli.main",
        "--config",
        str(tmp_path),
        "-H",
        f"unix://{member.socket}",
    )
    command = (*client, "service", "logs", "--follow", "shop_web")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as reader:
        try:
            assert reader.stdout is not None
            assert "says hello" in reader.stdout.readline()
            world.manager.shoal("team", "add", "shop", "lou", "--role", "view")
            _, errors = reader.communicate(timeout=30)
        finally:
            reader.kill()
            world.manager.shoal("user", "rm", "lou")
    assert (reader.returncode, mentions(errors, "permissions have changed", "shoal whoami")) == (1, True)


def test_removing_a_user_hangs_up_their_terminal(world: World, tmp_path: Path) -> None:
    member, loop = (
        add_member(world, tmp_path, "tom", "shop", "deploy"),
        Loop(world.manager, "shop_web", "tom"),
    )
    docker = ("docker", "--config", str(tmp_path), "-H", f"unix://{member.socket}")
    with run_in_terminal((*docker, "exec", "-it", loop.container, "sh"), loop):
        world.manager.shoal("user", "rm", "tom")
        loop.wait_stopped()


def test_commit_has_the_teams_restrictions_unless_it_is_exempt(world: World, tmp_path: Path) -> None:
    manager, repository = world.manager, Repository(tmp_path)
    web = {"image": "shoal-lab", "deploy": {"replicas": 0}, "secrets": ["bank_key"]}
    stack = {"services": {"web": web}, "secrets": {"bank_key": {"external": True}}}
    repository.push("Foreign secret", stack__yml=json.dumps(stack))
    manager.shoal("team", "create", "pushers", "--stack", "pushed")
    with serve_repository(repository, host=manager.host):
        deploy = ("stack", "deploy", "--every", "0s", "--git", f"{repository.url}#main:stack.yml", "pushed")
        try:
            with pytest.raises(CommandFailed, match="secret bank_key is not in your stacks"):
                manager.shoal(*deploy)
            assert "pushed_web" not in manager.shoal("service", "ls")
            manager.shoal(*deploy, "--unrestricted")
            assert "pushed_web" in manager.shoal("service", "ls")
        finally:
            manager.shoal("stack", "rm", "pushed")
            manager.shoal("team", "rm", "pushers")


def test_git_sync_stops_when_its_author_is_no_longer_an_administrator(world: World, tmp_path: Path) -> None:
    manager, repository = world.manager, Repository(tmp_path)
    author = add_member(world, tmp_path, "gil", "shop", "admin")

    def push(version: int) -> None:
        web = {"image": "shoal-lab", "command": "true", "deploy": {"replicas": 0, "labels": [f"v={version}"]}}
        repository.push(f"Version {version}", stack__yml=json.dumps({"services": {"web": web}}))

    def get_version() -> str:
        return str(manager.get("/services/synced_web")["Spec"]["Labels"]["v"])

    push(1)
    with serve_repository(repository, host=manager.host):
        try:
            location = f"{repository.url}#main:stack.yml"
            author.shoal("stack", "deploy", "--every", "0s", "--git", location, "synced")
            manager.shoal("team", "add", "shop", "gil", "--role", "deploy")
            push(2)
            # Like a webhook or the interval, this starts a poll without approving the sync.
            assert send_request(manager, "POST", "/shoal/stacks/synced/unpause").status == 204
            (problem,) = wait_until(
                lambda: manager.problems("stack_repository_unreachable"), what="the sync to stop"
            )
            assert mentions(problem["Reason"], "gil", "no longer an administrator")
            assert get_version() == "1"
            manager.shoal(*problem["Cure"]["Command"].split()[1:])
            assert (get_version(), manager.problems("stack_repository_unreachable")) == ("2", [])
        finally:
            manager.shoal("stack", "rm", "synced")
            manager.shoal("user", "rm", "gil")


def test_manager_learns_the_label_of_a_new_volume_at_once(world: World) -> None:
    manager, ann = world.manager, world.people["ann"]
    # The second volume cannot benefit from a periodic report that happened to be due.
    for name in ("shop_ops_one", "shop_ops_two"):
        manager.engine("volume", "create", "--label", f"{STACK_LABEL}=shop_ops", name)
        container = {"Image": "shoal-lab", "Mounts": [{"Type": "volume", "Source": name, "Target": "/v"}]}
        task = {"ContainerSpec": container, "Networks": [{"Target": "shop_default"}]}
        request = {"Kind": "service", "ID": "new", "Spec": {"Name": "shop_peek", "TaskTemplate": task}}
        wait_until(
            lambda request=request: (
                "foreign_volume" in str(ann.ask("POST", "/shoal/stacks/check", [request]))
            ),
            what="the mount to be denied",
            seconds=8,
        )
        manager.engine("volume", "rm", name)


# -- backups -------------------------------------------------------------------------------------------------
class Blog(NamedTuple):
    """Team `blog` with its running project, and a backup of the administrator's project `blog_eu`."""

    manager: Daemon
    member: Person
    own_file: str
    foreign_file: str
    foreign_backup: str
    started: str

    def restore_command(self, backup: str, volume: str) -> tuple[str, ...]:
        node = self.manager.get("/info")["Swarm"]["NodeID"]
        return "volume", "restore", "--force", "--node", node, "--backup", backup, volume

    def list_backups(self) -> dict[str, str]:
        """Return the volume of each backup that the member sees, by backup ID."""
        return {row["ID"]: row["Volume"] for row in self.member.ask("GET", "/shoal/backups").body}

    def find_backup(self, volume: str) -> str:
        return next(backup for backup, name in self.list_backups().items() if name == volume)

    def read_events(self, *flags: str) -> str:
        # The Docker CLI rounds a relative time down to whole seconds, which would omit the latest events.
        return self.member.docker("events", "--since", self.started, "--until", f"{time.time():.6f}", *flags)


def write_project(directory: Path, name: str, volume: str) -> str:
    command = ["sh", "-c", f"test -e /db/rows || echo {name} > /db/rows; exec sleep 1000"]
    app = {"image": "shoal-lab", "command": command, "stop_grace_period": "1ms", "volumes": [f"{volume}:/db"]}
    file = directory / f"{name}.yaml"
    file.write_text(json.dumps({"name": name, "services": {"app": app}, "volumes": {volume: {}}}))
    return str(file)


def create_service(name: str, volume: str, *flags: str, script: str = "true") -> tuple[str, ...]:
    mount = f"src={volume},dst=/v,volume-label=io.shoal.sticky=true,volume-label={STACK_LABEL}=blog"
    options = f"-d --no-resolve-image --stop-grace-period 0s --network blog_default --mount {mount}"
    command = ("shoal-lab", "sh", "-c", f"{script}; exec sleep 1000")
    return "service", "create", "--name", name, *options.split(), *flags, *command


@pytest.fixture(scope="module")
def blog(world: World, tmp_path_factory: pytest.TempPathFactory) -> Blog:
    if not shutil.which("restic"):
        pytest.skip("restic is not installed")
    manager, directory, started = world.manager, tmp_path_factory.mktemp("blog"), f"{time.time():.6f}"
    repository = directory / "repository"
    make_repository(repository, "night")
    manager.shoal("secret", "create", "keys", "-", stdin=b"RESTIC_PASSWORD=night")
    manager.shoal("swarm", "update", "--backup-repository", str(repository), "--backup-keys", "keys")
    manager.shoal("team", "create", "blog", "--stack", "blog")
    share_image(manager, "blog")
    member = add_member(world, directory, "bea", "blog", "deploy")
    own, foreign = write_project(directory, "blog", "pg_data"), write_project(directory, "blog_eu", "db")
    member.shoal("up", "-d", "-f", own)
    manager.shoal("up", "-d", "-f", foreign)
    manager.shoal("volume", "backup", "blog_eu_db")
    (backup,) = manager.get("/shoal/backups")
    return Blog(manager, member, own, foreign, backup["ID"], started)


def check_foreign_backup_hidden(blog: Blog) -> None:
    body = {"Backup": blog.foreign_backup}
    assert blog.member.ask("POST", "/shoal/volumes/blog_pg_data/restore", body).status == 404
    assert blog.foreign_backup not in blog.list_backups()
    for path in ("/volumes", "/system/df", "/shoal/volumes", "/shoal/audit", "/shoal/status"):
        assert "blog_eu" not in str(blog.member.ask("GET", path).body), path
    assert "blog_eu" not in blog.read_events()


def check_foreign_volume_denied(blog: Blog) -> None:
    member, node = blog.member, blog.manager.get("/info")["Swarm"]["NodeID"]
    assert member.ask("DELETE", f"/shoal/nodes/{node}/volumes/blog_eu_db").status == 404
    assert member.ask("DELETE", "/volumes/blog_eu_db").status == 404
    assert member.ask("POST", "/shoal/volumes/blog_eu_db/backup").status == 404
    assert mentions(member.refused(*create_service("blog_peek", "blog_eu_db")), "blog_eu_db")


def test_data_of_a_stack_with_the_teams_prefix_stays_hidden_after_removal(blog: Blog) -> None:
    manager, member = blog.manager, blog.member
    check_foreign_backup_hidden(blog)
    manager.shoal("down", "-f", blog.foreign_file)
    check_foreign_backup_hidden(blog)
    check_foreign_volume_denied(blog)

    # With the volume gone, only the backup knows its owner. The restored volume has no label.
    manager.shoal("volume", "rm", "--force", "blog_eu_db")
    check_foreign_backup_hidden(blog)
    manager.shoal(*blog.restore_command(blog.foreign_backup, "blog_eu_db"))
    check_foreign_backup_hidden(blog)
    check_foreign_volume_denied(blog)
    manager.shoal("volume", "rm", "--force", "blog_eu_db")

    # A member who reuses the name neither gets the old backup nor expires it.
    member.docker(*create_service("blog_new", "blog_eu_db"))
    manager.wait_running("blog_new", 1)
    member.shoal("volume", "backup", "--keep", "1", "blog_eu_db")
    member.shoal("volume", "backup", "blog_eu_db")
    first = blog.find_backup("blog_eu_db")
    assert first != blog.foreign_backup
    member.shoal("volume", "backup", "blog_eu_db")

    def list_all_backups() -> dict[str, str]:
        return {row["ID"]: row["Volume"] for row in manager.get("/shoal/backups")}

    wait_until(lambda: first not in list_all_backups(), what="the expired backup to be removed")
    assert list_all_backups()[blog.foreign_backup] == "blog_eu_db"
    member.docker("service", "rm", "blog_new")


def test_data_of_a_restricted_service_stays_closed_until_an_administrator_hands_it_over(blog: Blog) -> None:
    manager, member, volume = blog.manager, blog.member, "blog_agent_data"
    script = "cp /run/secrets/bank_key /v/copy"
    manager.docker(*create_service("blog_agent", volume, "--secret", "bank_key", script=script))
    manager.wait_running("blog_agent", 1)
    manager.shoal("volume", "backup", volume)

    def check_closed() -> None:
        body = {"Backup": blog.find_backup(volume)}
        assert member.ask("POST", "/shoal/volumes/blog_pg_data/restore", body).status == 403
        assert member.ask("DELETE", f"/volumes/{volume}").status == 403
        assert mentions(member.refused(*create_service("blog_peek", volume)), volume, "restricted service")

    check_closed()
    member.docker("service", "rm", "blog_agent")
    check_closed()

    manager.docker(*create_service("blog_heir", volume))
    member.docker("service", "rm", "blog_heir")
    member.docker(*create_service("blog_peek", volume))
    manager.wait_running("blog_peek", 1)
    assert "says hello" in member.shoal("exec", "blog_peek.1", "cat", "/v/copy")
    member.docker("service", "rm", "blog_peek")


def test_a_teams_data_survives_the_removal_of_its_stack_and_volume(blog: Blog) -> None:
    member = blog.member
    member.shoal("exec", "blog_app.1", "sh", "-c", "echo saved > /db/rows")
    member.shoal("volume", "backup", "blog_pg_data")
    member.shoal("down", "-f", blog.own_file)
    wait_until(lambda: "blog_app" in blog.read_events("-f", "event=remove"), what="the event of the removal")
    wait_until(lambda: member.ask("DELETE", "/volumes/blog_pg_data").status == 204, what="the volume removal")
    member.shoal(*blog.restore_command(blog.find_backup("blog_pg_data"), "blog_pg_data"))
    member.shoal("up", "-d", "-f", blog.own_file)
    assert member.shoal("exec", "blog_app.1", "cat", "/db/rows") == "saved"


def test_member_mounts_an_allowed_host_path_with_up(world: World, tmp_path: Path) -> None:
    manager, share, file = world.manager, tmp_path / "share", tmp_path / "app" / "compose.yaml"
    for directory in (share, file.parent):
        directory.mkdir()
    (share / "file").write_text("shared")
    manager.shoal("team", "create", "paths", "--stack", "paths")
    share_image(manager, "paths")
    token = manager.shoal("user", "token", "pat", "--team", "paths", "--role", "deploy").strip()
    (tmp_path / "config.json").write_text(json.dumps({"HttpHeaders": {"Authorization": f"Bearer {token}"}}))
    member = Person(world.people["ann"].socket, tmp_path, token)

    def up(client: Person | Daemon, *volumes: str) -> None:
        web = {
            "image": "shoal-lab",
            "pull_policy": "never",
            "command": "sleep 1000",
            "stop_grace_period": "0s",
            "deploy": {"update_config": {"monitor": "100ms"}},
            "volumes": [f"{share}:/share", "/etc/localtime:/etc/localtime:ro", *volumes],
        }
        file.write_text(json.dumps({"services": {"web": web}, "volumes": {"data": {}}}))
        client.shoal("up", "-d", "-p", "paths", "-f", str(file))

    with pytest.raises(CommandFailed, match="--allow-host-path"):
        up(member)
    manager.shoal("swarm", "update", "--allow-host-path", str(share))
    up(member)
    assert member.shoal("exec", "paths_web.1", "cat", "/share/file") == "shared"
    with pytest.raises(CommandFailed, match="host access"):
        up(member, "/etc/timezone:/writable")
    up(manager)
    for volumes in ((), ("data:/data",)):
        up(member, *volumes)
        assert manager.get("/services/paths_web")["Shoal"]["StickyPaths"] == [str(share)]
    member.shoal("down", "-p", "paths")


@pytest.mark.soak
def test_members_value_reaches_a_restricted_setting_only_after_a_confirmation(
    world: World, tmp_path: Path
) -> None:
    service = {
        "image": "shoal-lab",
        "command": "sleep 1000",
        "stop_grace_period": "0s",
        "privileged": "${FULL}",
    }
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": {"app": service}}))
    admin, project = world.manager.shoal, ("project", "-p", "kiosk", "-f", str(tmp_path / "compose.yaml"))
    member = partial(world.people["ann"].shoal, *project)
    admin("team", "create", "kiosk", "--stack", "kiosk")
    try:
        admin("team", "add", "kiosk", "ann", "--role", "deploy")
        member("env", "set", "FULL=false")
        admin(*project, "up", "-d")
        member("env", "set", "FULL=true")
        for command in (("up", "-d"), ("run", "app", "true")):
            with fails_with("ann", "FULL", "--yes"):
                admin(*project, *command)
        admin(*project, "up", "-d", "--yes")
        member("down")
        with fails_with("administrator"):
            member("env", "ls", "--show-values")
    finally:
        admin(*project, "down", "--volumes", "--yes")
        admin("team", "rm", "kiosk")


def test_member_deploys_source_and_reaches_no_other_image(
    world: World, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, archive: Path
) -> None:
    """The manager's engine doubles as the member's Docker. `test_team_builds.py` has separate ones."""
    skip_without_dockerd()
    member = source_checks.Member(world.manager, "atlas", tmp_path, world.manager.engine_socket, archive)
    source_checks.check_first_deployment(member)
    source_checks.check_archives_reach_no_other_image(member, "shoal-lab:latest")
    for selection in (("-p", "atlas", "app"), ("atlas_app",), ("atlas_app.1",)):
        logs = member.run("logs", "--grep", "sec.nd", *selection)
        assert ("first" in logs, "second" in logs) == (False, True)
    source_checks.check_change_sends_only_new_layers(member)
    source_checks.check_build_of_compose_keeps_its_name(member)
    directory = tmp_path_factory.mktemp("stranger")
    stranger = source_checks.Member(world.manager, "stranger", directory, Path(), archive)
    source_checks.check_upload_stays_in_its_stack(member, stranger)
    world.manager.shoal("team", "update", "atlas", "--limit-images", "1M")
    member.edit("two")
    assert "--limit-images" in member.run("up", "-d", code=1)
    image = world.manager.get("/services/atlas_app")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    update = ("service", "update", "--detach", "--no-resolve-image", "--image", image, "bank_web")
    assert "another stack" in world.people["bob"].refused(*update)
    world.manager.shoal("service", "rm", "atlas_app")


def test_existing_stack_is_handed_to_a_team(world: World, tmp_path: Path, archive: Path) -> None:
    """The stack has an external secret, a log address, and an image that no registry offers."""
    manager, file, neighbor = world.manager, tmp_path / "prod.yml", world.people["bob"]
    manager.import_image("localhost/payroll:1", archive, "ENV PATH=/bin BAKED=swordfish")
    manager.shoal("secret", "create", "db_password", "-", stdin=b"granted")
    db = {
        "image": "localhost/payroll:1",
        "command": "sh -c 'cat /run/secrets/db_password; echo; exec sleep 1000'",
        "environment": {"DSN": "swordfish"},
        "secrets": ["db_password"],
        "stop_grace_period": "0s",
        "deploy": {"update_config": {"monitor": "1ms"}},
        "x-shoal": {"post_start": [{"command": "true", "environment": {"SEED": "swordfish"}}]},
    }
    logging = {"driver": "syslog", "options": {"syslog-address": "udp://127.0.0.1:5514"}}
    services = {"db": db, "api": {**db, "logging": logging, "deploy": {"replicas": 0}}}
    deploy = ("stack", "deploy", "--detach=false", "-c", str(file), "prod")

    def write(**environment: str) -> None:
        for service in services.values():
            service["environment"] = {**db["environment"], **environment}
        file.write_text(json.dumps({"services": services, "secrets": {"db_password": {"external": True}}}))

    write()
    manager.shoal(*deploy)
    (task,) = manager.wait_running("prod_db", 1)
    warnings = shoal("-H", manager.url, "team", "create", "owners", "--stack", "prod").stderr.decode()
    assert mentions(
        warnings, "prod_api", "prod_db", "db_password", "127.0.0.1:5514", "team grant owners prod"
    )
    for name in ("deploy", "view"):
        (tmp_path / name).mkdir()
    ci, viewer = (add_member(world, tmp_path / name, name, "owners", name) for name in ("deploy", "view"))
    with fails_with("db_password", "team grant"):
        ci.shoal(*deploy)
    with fails_with("administrator"):
        viewer.shoal("service", "logs", "prod_db")

    assert {"db_password", "syslog@127.0.0.1:5514"} <= {
        *manager.shoal("team", "grant", "owners", "prod").split()
    }
    ci.shoal(*deploy)
    assert [item["ID"] for item in manager.tasks("prod_db")] == [task["ID"]]
    assert "granted" in viewer.shoal("service", "logs", "prod_db")

    container = task["Status"]["ContainerStatus"]["ContainerID"]
    for words in (("service", "inspect", "prod_db"), ("inspect", task["ID"]), ("inspect", container)):
        assert "DSN=swordfish" in ci.docker(*words)
        assert ("DSN=(hidden)" in (text := viewer.docker(*words)), "swordfish" in text) == (True, False)
    text = viewer.shoal("stack", "config", "--deployed", "prod")
    assert ("DSN" in text, "swordfish" in text) == (True, False)
    assert "sleep" in viewer.docker("top", container)
    assert "swordfish" not in viewer.refused("top", container, "axeww")

    write(VERSION="2")
    ci.shoal(*deploy)
    assert ci.shoal("exec", "prod_db.1", "sh", "-c", "echo $VERSION").strip() == "2"
    create = (
        "service",
        "create",
        "-d",
        "--replicas",
        "0",
        "--network",
        "bank_default",
        "--name",
        "bank_copy",
    )
    assert "administrator" in neighbor.refused(*create, "localhost/payroll:1")

    ci.shoal("stack", "rm", "prod")
    ci.docker(*(word.replace("=false", "=true") for word in deploy))
    manager.shoal("team", "update", "--grant-rm", "db_password", "owners")
    assert "db_password" not in ci.docker("secret", "ls")
    manager.shoal("stack", "rm", "prod")
