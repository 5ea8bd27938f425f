"""Advice that is run as printed changes the selected project on the selected cluster, and nothing else.

Without a selection, a command reaches the project `shop` on `prod`. Both clusters run both projects.
"""

import os
import re
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest

from shoal.client.connection.contexts import Context, ContextStore
from testkit.cluster_rig import Cluster
from testkit.forked_cli import shoal
from testkit.restic_repository import make_repository
from testkit.team_images import share_image
from tests.remedies.commands import commands_in

pytestmark = [pytest.mark.root, pytest.mark.engine]
SERVICE = "{{image: shoal-lab, stop_grace_period: 0s, command: '{}', environment: [VERSION={}], volumes: ['data:/data']}}"
WAYS = {
    "flags": {"prefix": "shoal --context staging -p flags"},
    "variables": {"prefix": "SHOAL_CONTEXT=staging COMPOSE_PROJECT_NAME=variables shoal"},
    "dotenv": {
        "header": "x-shoal: {context: '${CLUSTER}'}",
        "dotenv": "CLUSTER=staging\nCOMPOSE_PROJECT_NAME=dotenv",
    },
    "directory": {"header": "x-shoal: {context: staging}", "directory": "directory"},
    "file": {
        "prefix": "shoal -f b.yaml",
        "file": "b.yaml",
        "header": "name: file\nx-shoal: {context: staging}",
    },
    "host": {"prefix": "SHOAL_HOST={url} NAME=host shoal", "header": "name: ${NAME:-shop}"},
}
"""How each project is selected on `staging`."""


@pytest.fixture(
    scope="module", params=[False, pytest.param(True, marks=pytest.mark.soak)], ids=["short", "long"]
)
def is_long(request):
    return request.param


@pytest.fixture(scope="module")
def clusters(tmp_path_factory, archive, is_long):
    """The client talks to a follower of `staging`, so that the leader's advice is forwarded."""
    folder = tmp_path_factory.mktemp("advice")
    with Cluster("advp", folder / "p") as prod, Cluster("advs", folder / "s") as staging:
        staging.bring_up(managers=2, workers=0, archive=archive)
        daemons = {
            "prod": prod.bring_up(managers=1, workers=0, archive=archive),
            "staging": staging.daemons["m2"],
        }
        for name, daemon in daemons.items() if is_long else ():
            make_repository(folder / name, "night")
            daemon.shoal("secret", "create", "keys", "-", stdin=b"RESTIC_PASSWORD=night\n")
            daemon.shoal(
                "swarm", "update", "--backup-repository", str(folder / name), "--backup-keys", "keys"
            )
        yield daemons


@pytest.fixture
def run_in(clusters, tmp_path):
    """Return a function that runs a shell line, whose variables apply to only that line."""
    contexts = ContextStore(tmp_path)
    for name, daemon in clusters.items():
        contexts.save(Context(name, daemon.url), {})
    contexts.use("prod")

    def run(directory, line, code=0):
        words = shlex.split(line)
        start = words.index("shoal")
        env = {
            **os.environ,
            "DOCKER_CONFIG": str(tmp_path),
            **dict(word.split("=", 1) for word in words[:start]),
        }
        done = shoal(*words[start + 1 :], cwd=directory, env=env)
        output = (done.stdout + done.stderr).decode()
        assert done.returncode == code, f"{line}\n{output}"
        return output

    return run


def find(output, word):
    commands = [command for command in commands_in(output) if word in command.split()]
    assert commands, output
    return commands[0]


def follow_advice_about_data_and_replicas(run, prefix):
    def follow(mistake, word, **placeholders):
        command = find(run(f"{prefix} {mistake}", 1), word)
        for placeholder, value in {"SERVICE": "web", **placeholders}.items():
            command = command.replace(placeholder, value)
        return run(command)

    def list_files():
        return re.findall("(?m)^(first|second)$", run(f"{prefix} project exec -T web ls /data"))

    def count_containers():
        return len(re.findall("(?m)^[0-9a-f]{12,}$", run(f"{prefix} project ps -q web")))

    follow("migrate", "run", COMMAND="touch /data/first")
    follow("dump", "project")
    follow("migrate", "run", COMMAND="touch /data/second")
    restored = follow("snapshot restore", "restore", SERVICE="web --yes")
    assert list_files() == ["first"]
    run(f"{find(restored, '--undo')} --yes")
    assert list_files() == ["first", "second"]
    follow("suspend", "stop")
    assert count_containers() == 0
    follow("suspend", "start")
    assert count_containers() == 1
    follow("resize", "scale", REPLICAS="2")
    assert count_containers() == 2


def test_advice_changes_only_the_selection(clusters, run_in, tmp_path, is_long):
    staging, original = (
        clusters["staging"],
        f"volumes: {{data: }}\nservices:\n  web: {SERVICE.format('sleep 1000', 0)}",
    )

    def list_others():
        return {
            (cluster, name): (service["Spec"], [task["ID"] for task in daemon.tasks(name)])
            for cluster, daemon in clusters.items()
            for service in daemon.get("/services")
            if (name := service["Spec"]["Name"]) == "shop_web" or cluster == "prod"
        }

    def follow_advice(project):
        way = WAYS[project]
        directory = tmp_path / project / way.get("directory", "shop")
        directory.mkdir(parents=True)
        (directory / "compose.yaml").write_text(original)
        (directory / ".env").write_text(way.get("dotenv", ""))
        prefix = way.get("prefix", "shoal").format(url=staging.url)

        def run(line, code=0):
            return run_in(directory, line, code)

        def write(version, command="sleep 1000", idle=()):
            lines = [
                way.get("header", ""),
                "volumes: {data: }",
                "services:",
                f"  web: {SERVICE.format(command, version)}",
            ]
            lines += (f"  {name}: {{image: shoal-lab, command: 'true', scale: 0}}" for name in idle)
            (directory / way.get("file", "compose.yaml")).write_text("\n".join(lines))

        def list_services():
            names = (service["Spec"]["Name"].partition("_") for service in staging.get("/services"))
            return {name for stack, _, name in names if stack == project}

        write(1, idle=("old", "tool"))
        run(f"{prefix} up -d")
        (directory / "tools.yaml").write_text("services: {tool: {image: shoal-lab}}")
        write(2, "missing")
        failure = run(f"{prefix} up -d", 2)
        assert f"project {project} on " in run(find(failure, "rollback"))
        assert "VERSION=1" in run(f"{prefix} project exec -T web env")
        write(3)
        assert "-d" in find(failure, "up").split()
        run(find(failure, "up"))
        assert "VERSION=3" in run(f"{prefix} project exec -T web env")
        run(find(failure, "down"))
        assert list_services() == {"web", "tool"}

        # The leader composes this advice. `service` commands have no flags that select a project.
        selected = "shoal -c staging" if project in ("flags", "file") else prefix
        container = run(f"{prefix} project ps -q web")
        run(find(run(f"{selected} service run {project}_web", 1), "--force"))
        assert run(f"{prefix} project ps -q web") != container

        if is_long:
            follow_advice_about_data_and_replicas(run, prefix)
        run(find(run(f"{prefix} destroy", 1), "down"))
        assert "web" not in list_services()

    (tmp_path / "compose.yaml").write_text(original)
    others = ("-c staging -p shop", *(f"-p {name}" for name in ("shop", *WAYS)))
    with ThreadPoolExecutor(len(others)) as pool:
        list(pool.map(lambda flags: run_in(tmp_path, f"shoal {flags} up -d"), others))
        before = list_others()
        list(pool.map(follow_advice, WAYS))
    assert list_others() == before
    assert [
        flags for flags in others if run_in(tmp_path, f"shoal {flags} project exec -T web ls /data")
    ] == []


def test_member_can_follow_the_leaders_advice_although_a_hidden_name_occurs_in_it(clusters, run_in, tmp_path):
    staging = clusters["staging"]
    for name in ("overlay", "staging"):
        staging.shoal("network", "create", "--driver", "overlay", name)
    staging.shoal("team", "create", "blog", "--stack", "blog")
    share_image(staging, "blog")
    token = (
        f"SHOAL_TOKEN={staging.shoal('user', 'token', 'ann', '--team', 'blog', '--role', 'deploy').strip()}"
    )
    create = f"{token} SHOAL_CONTEXT=staging shoal service create -d --no-resolve-image --name blog_web --replicas 0"
    advice = find(run_in(tmp_path, f"{create} shoal-lab", 1), "network")
    run_in(tmp_path, f"{token} {advice.replace('NAME', 'blog_net')}")
    run_in(tmp_path, f"{create} --network blog_net shoal-lab")
