"""The same commands have the same visible effects under Shoal as under Docker Compose.

make test-apps CELLS=oracle    runs ten sequences instead of one
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from integration.apps.differences import Mismatch, is_allowed
from integration.apps.observer import Observations, Observer, record_events
from integration.apps.rig import COMPOSE, Project, Rig
from integration.apps.sequences import Step, generate_steps, name_project
from testkit.netlab import run_parallel
from testkit.sampling import draw_seeds
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1200)]


@pytest.fixture(scope="session")
def reference_engine(rig: Rig) -> str:
    """The address of a plain engine for Docker Compose, of the same version as the nodes' engines."""
    return f"unix://{rig.outside.engine(rig.cluster.folder / 'reference').socket}"


@pytest.fixture
def reference(rig: Rig, reference_engine: str, tmp_path: Path) -> Iterator[Project]:
    project = Project(tmp_path / "reference", rig.outside, (str(COMPOSE), "--host", reference_engine))
    yield project
    project.run("down", "--volumes")


def find_mismatches(steps: Sequence[Step], compose: Observations, shoal: Observations) -> list[Mismatch]:
    pairs = (Mismatch(steps, *key, compose.get(key), shoal.get(key), shoal) for key in {**compose, **shoal})
    return [pair for pair in pairs if pair.compose != pair.shoal and not is_allowed(pair)]


def compare_last_step(steps: Sequence[Step], compose: Observer, shoal: Observer) -> list[Mismatch]:
    step = steps[-1]

    def compare(observe: Callable[[Observer], Observations]) -> list[Mismatch]:
        return find_mismatches(steps, *run_parallel(observe, (compose, shoal)))

    def compare_until_equal(observe: Callable[[Observer], Observations]) -> list[Mismatch]:
        """Names and events take a moment to arrive from other nodes."""
        with suppress(TimeoutError):
            wait_until(lambda: not compare(observe), what="both agree", seconds=5)
            return []
        return compare(observe)

    confirm = ("--yes",) if "--volumes" in step.arguments else ()
    return [
        *compare(lambda one: one.run(step, *(confirm if one is shoal else ()))),
        *compare(lambda one: one.observe_containers(mark=len(steps))),
        *compare_until_equal(Observer.observe_names),
        *compare_until_equal(Observer.observe_order),
    ]


@pytest.mark.parametrize("seed", draw_seeds(10))
def test_a_sequence_of_commands_has_the_same_effects_as_under_compose(
    rig: Rig, project: Project, reference: Project, reference_engine: str, seed: int
) -> None:
    nodes = [daemon.engine_url for daemon in rig.cluster.daemons.values()]
    compose_events, shoal_events = (one.directory.with_suffix(".events") for one in (reference, project))
    compose = Observer(reference, name_project(seed), compose_events)
    shoal = Observer(project, name_project(seed), shoal_events)
    with record_events([reference_engine], compose_events), record_events(nodes, shoal_events):
        # pytest shows this output if the test fails, for whatever reason.
        print(f"Repeat with: make test-apps SEED={seed} CELLS={seed}")
        steps = list(generate_steps(seed))
        for number, step in enumerate(steps, 1):
            print(f"{number:2}. {step}")
            if mismatches := compare_last_step(steps[:number], compose, shoal):
                report = [f"seed {seed}, step {number}: {step}"]
                for one in mismatches:
                    report.append(f"{one.aspect} {one.subject}: Compose {one.compose!r}, Shoal {one.shoal!r}")
                report += [f"Compose printed:\n{compose.output}", f"Shoal printed:\n{shoal.output}"]
                pytest.fail("\n".join((*report, f"compose.yaml:\n{step.file}")), pytrace=False)
