"""Each project command has the same effects under Shoal as under Docker Compose.

Shoal runs on two nodes, and its client on a third host whose files the nodes cannot see.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from integration.apps.rig import BUILDX, COMPOSE, SHOAL
from integration.compose.scenarios import SCENARIOS, generate_steps
from integration.compose.sides import Observations, Side
from integration.compose.steps import Step, define, job, service
from testkit.images import busybox_archive, saved_image
from testkit.netlab import run_parallel
from testkit.registry import push, serve_registry
from testkit.remote_checkout import start_remote_cluster
from testkit.sampling import draw_seeds
from testkit.waits import wait_until

pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.skipif(not COMPOSE.exists(), reason="needs Docker Compose (packaging/engines.sh compose)"),
]
OpenSides = Callable[[str], tuple[Side, Side]]
CLEANUP = Step("-p PROJECT down --volumes --remove-orphans --timeout 0")


@pytest.fixture(scope="module")
def open_sides(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OpenSides]:
    directory: Path = tmp_path_factory.mktemp("compose")
    with (
        start_remote_cluster("cmp", busybox_archive(directory)) as remote,
        serve_registry([*remote.cluster.lab.hosts.values()], directory / "registry"),
    ):
        client, nodes = remote.client, [daemon.engine_socket for daemon in remote.cluster.daemons.values()]
        reference = client.engine(remote.cluster.folder / "reference").socket
        for name, volumes in (
            ("box:1", {}),
            ("volume:1", {"/anon": {}}),
            ("registry:1", {}),
            ("shared:1", {}),
        ):
            config = {"Env": ["PATH=/bin", f"IMAGE={name}"], "Volumes": volumes}
            push(client, saved_image(directory, f"localhost/{name}", config), name)
        yield lambda name: (
            Side(
                remote.home / "compose" / name,
                client,
                (str(COMPOSE), "--host", f"unix://{reference}"),
                [reference],
            ),
            Side(remote.home / "shoal" / name, client, (SHOAL, *remote.connection, "project"), nodes),
        )


def find_mismatches(step: Step, compose: Observations, shoal: Observations) -> list[str]:
    expected = {**compose, **step.shoal}
    return [
        f"{key}: expected {expected.get(key)!r}, Shoal has {shoal.get(key)!r}"
        for key in compose | shoal
        if expected.get(key) not in (shoal.get(key), ...)
    ]


def compare_step(step: Step, sides: tuple[Side, Side]) -> list[str]:
    compose, shoal = run_parallel(lambda side: side.run(step), sides)
    if compose["exit code"] != step.code or compose.get("output") == []:
        return [f"the scenario is wrong about Compose, which has {compose}"]
    if mismatches := find_mismatches(step, compose, {key: shoal[key] for key in compose}):
        return mismatches

    def compare() -> list[str]:
        return find_mismatches(step, sides[0].observe() | compose, sides[1].observe() | shoal)

    # The containers write their files after the command has returned.
    with suppress(TimeoutError):
        wait_until(lambda: not compare(), what="both agree")
        return []
    return compare()


def compare_steps(steps: Iterable[Step], sides: tuple[Side, Side]) -> None:
    try:
        for step in steps:
            print(step.line, step.env or "")
            if mismatches := compare_step(step, sides):
                printed = (f"Compose printed:\n{sides[0].printed}", f"Shoal printed:\n{sides[1].printed}")
                pytest.fail("\n".join((step.line, *mismatches, *printed)), pytrace=False)
    finally:
        run_parallel(lambda side: side.run(CLEANUP), sides)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "essentials" else pytest.mark.soak) for name in SCENARIOS]
)
def test_scenario_has_the_same_effects(open_sides: OpenSides, name: str) -> None:
    if "app/Dockerfile" in SCENARIOS[name][0].files and not BUILDX.exists():
        pytest.skip("needs Buildx (packaging/engines.sh buildx)")
    compare_steps(SCENARIOS[name], open_sides(name))


def test_a_few_random_commands_have_the_same_effects(open_sides: OpenSides) -> None:
    compare_steps(generate_steps(0, 4), open_sides("short"))


@pytest.mark.soak
@pytest.mark.parametrize("seed", draw_seeds(3))
def test_random_commands_have_the_same_effects(open_sides: OpenSides, seed: int) -> None:
    compare_steps(generate_steps(seed, 12), open_sides(f"seed{seed}"))


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_every_test_run_has_its_exit_code_and_output(open_sides: OpenSides) -> None:
    """Every second run follows a `down`. Set TEST_RUNS for a longer series."""
    _, shoal = open_sides("runs")
    script = 'sleep $PAUSE; for n in $$(seq 500); do echo "<$$n>"; done; exit $CODE'
    files = define(service("db"), job("tests", script, depends_on=["db"]))
    for run in range(int(os.environ.get("TEST_RUNS") or 6)):
        code, pause = (7, 0, 1)[run // 2 % 3], run // 2 % 2
        env = {"CODE": str(code), "PAUSE": str(pause)}
        seen = shoal.run(Step("up --exit-code-from tests", r"<\d+>", files=files, env=env))
        output = sorted(f"<{number}>" for number in range(1, 501))
        assert seen == {"exit code": code, "output": output, "running": []}, f"run {run}: {shoal.printed}"
        if run % 2:
            shoal.run(CLEANUP)
