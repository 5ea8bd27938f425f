"""The client's work grows linearly with the services, networks, volumes, secrets and configs of a project."""

import asyncio
import json
import os
import subprocess
import sys

import pytest

from testkit.cluster_rig import REPOSITORY
from testkit.commands import output
from testkit.fakes.fake_swarm import run_fake_swarm

SMALL, LARGE = 6, 48
COMMANDS = {
    "compose": ("up -d", "up -d", "down --volumes --yes"),
    "stack": ("stack deploy --detach=false -c compose.yaml {name}",) * 2 + ("stack rm {name}",),
}
COMPOSE_KEYS = ({"links": ["s0:first"]}, {"extends": {"service": "s0"}})


def build_project(size, *, is_compose):
    """Each service has one object of each kind, and all of them share a network and depend on the first."""
    numbers = range(size)
    services = {
        f"s{number}": {
            "image": f"localhost/app@sha256:{'a' * 64}",
            "networks": [f"n{number}", "default"],
            "volumes": [f"v{number}:/data{number}"],
            "secrets": [f"k{number}"],
            "configs": [f"c{number}"],
            "ports": [f"{20000 + size * 100 + number}:80"] if number else [],
            "depends_on": ["s0"] if number else [],
            "deploy": {"replicas": 0},
            "x-shoal": {"keep_logs": "1d"},
            **(COMPOSE_KEYS[number % 2] if is_compose and number else {}),
        }
        for number in numbers
    }
    return {
        "services": services,
        "networks": {f"n{number}": {} for number in numbers},
        "volumes": {f"v{number}": {} for number in numbers},
        "secrets": {f"k{number}": {"file": "content"} for number in numbers},
        "configs": {f"c{number}": {"file": "content"} for number in numbers},
    }


def count_lines(socket, directory, command):
    result = directory.with_name("lines.json")
    arguments = ("-P", "-m", "testkit.scale.work_counter", str(result), "-H", f"unix://{socket}")
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY), "HOME": str(directory.parent)}
    argv = (sys.executable, *arguments, *command.format(name=directory.name).split())
    output(
        subprocess.run(argv, cwd=directory, env=environment, capture_output=True, timeout=300, check=False)
    )
    return json.loads(result.read_text())


@pytest.mark.parametrize("kind", ["compose", pytest.param("stack", marks=pytest.mark.soak)])
async def test_no_function_of_the_client_is_quadratic(tmp_path, kind):
    counts = {}
    async with run_fake_swarm(tmp_path, ["m1"]) as swarm:
        for size in (SMALL, LARGE):
            directory = tmp_path / f"shop{size}"
            directory.mkdir()
            (directory / "content").write_text("content")
            project = build_project(size, is_compose=kind == "compose")
            (directory / "compose.yaml").write_text(json.dumps(project, indent=1))
            counts[size] = [
                await asyncio.to_thread(count_lines, swarm.socket, directory, command)
                for command in COMMANDS[kind]
            ]
    # Linear work grows 8 times, and quadratic work up to 64 times. The margin allows for additional polls.
    quadratic = {
        (command, function): (small.get(function, 0), lines)
        for command, small, large in zip(COMMANDS[kind], counts[SMALL], counts[LARGE], strict=True)
        for function, lines in large.items()
        if lines > max(LARGE**2, 24 * small.get(function, 0))
    }
    assert not quadratic, "\n".join(map(str, quadratic.items()))
