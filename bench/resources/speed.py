"""Compare what a node, a manager and the client cost in the working tree and in the previous release.

    make bench-speed                              the whole table, saved in bench/results/speed.json
    python -m bench.resources.speed endpoints --no-save     only the rows of bench/resources/costs/endpoints.py

Each version runs its own copy of the benchmarks. They take turns, and the table shows the median of their
rounds. See `bench.resources.costs` for the measurements.
"""

import argparse
import compileall
import json
import os
import pkgutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from importlib import import_module
from pathlib import Path

from bench.report import Measurement, publish_partial_results, wait_for_idle_cpu
from bench.resources import costs
from bench.resources.costs import Row
from bench.source_trees import export_commit
from testkit.cluster_rig import REPOSITORY
from testkit.releases import PREVIOUS_RELEASE, RELEASES

_MEASURE_SCRIPT = """
import importlib, json, pathlib, sys
values = importlib.import_module(sys.argv[1]).measure(pathlib.Path(sys.argv[2]))
pathlib.Path(sys.argv[3]).write_text(json.dumps(values))
"""


def measure_in_tree(module: str, tree: Path) -> Mapping[str, float]:
    """Run one round in a new process. Its helper processes and daemons run the same tree."""
    with (
        tempfile.TemporaryDirectory(prefix="shoal-speed-", ignore_cleanup_errors=True) as directory,
        tempfile.NamedTemporaryFile() as result,
    ):
        command = (sys.executable, "-c", _MEASURE_SCRIPT, module, directory, result.name)
        subprocess.run(command, cwd=tree, env={**os.environ, "PYTHONPATH": str(tree)}, check=True)
        values: dict[str, float] = json.load(result)
    return values


def compare(name: str, release: Path, rounds: int) -> Iterator[tuple[Row, Measurement]]:
    module = import_module(f"{costs.__name__}.{name}")
    samples: dict[Path, list[Mapping[str, float]]] = {REPOSITORY: [], release: []}
    for number in range(rounds or module.ROUNDS):
        for tree in (REPOSITORY, release) if number % 2 else (release, REPOSITORY):
            wait_for_idle_cpu(timeout=2.0, window=0.2)
            samples[tree].append(measure_in_tree(module.__name__, tree))
            values = ", ".join(f"{key} {value:.4g}" for key, value in samples[tree][-1].items())
            print(
                time.strftime("%X"),
                PREVIOUS_RELEASE if tree == release else "working tree",
                values,
                flush=True,
            )
    for row in module.ROWS:
        ours, theirs = ([sample[row.key] for sample in samples[tree]] for tree in (REPOSITORY, release))
        yield row, Measurement(f"speed.{row.key}", row.unit, ours, theirs, row.goal)


def format_table(results: Sequence[tuple[Row, Measurement]]) -> str:
    """Return the manual's table."""
    lines = [f"| | {PREVIOUS_RELEASE} | Now | Ratio | Goal |", "|---|---|---|---|---|"]
    for row, result in results:
        before, now = (
            f"{float(f'{value:.3g}'):,g} {'times' if row.unit == 'x' else row.unit}".rstrip()
            for value in (statistics.median(result.peer), result.value)
        )
        subject, _, limit = row.goal.rpartition("<=")
        goal = f"{subject}≤{limit}" if limit else ""
        if limit and ((result.ratio or 0) if subject else result.value) > float(limit):
            goal += ", missed"
        lines.append(f"| {row.title} | {before} | {now} | {result.ratio or 0:.2f} | {goal} |")
    return "\n".join(lines)


def main() -> int:
    available = [module.name for module in pkgutil.iter_modules(costs.__path__)]
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("subjects", nargs="*", help=f"any of {', '.join(available)} (default: all)")
    parser.add_argument("--rounds", type=int, default=0, help="default: as each subject asks")
    parser.add_argument("--no-save", action="store_true")
    options = parser.parse_args()
    if unknown := set(options.subjects) - set(available):
        parser.error(f"unknown subjects: {', '.join(sorted(unknown))}")
    results, failed = list[tuple[Row, Measurement]](), list[str]()
    with export_commit(RELEASES[PREVIOUS_RELEASE]) as release:
        for name in available:
            path = Path(*costs.__name__.split("."), f"{name}.py")
            if not (release / path).exists():
                (REPOSITORY / path).copy(release / path)
        # Otherwise, the first round would include compilation.
        for tree in (REPOSITORY, release):
            for path in tree.glob("*/__init__.py"):
                if path.parent.name not in ("tests", "integration"):
                    compileall.compile_dir(path.parent, quiet=1)
        for name in options.subjects or available:
            try:
                results += compare(name, release, options.rounds)
            except subprocess.CalledProcessError:
                failed.append(name)
    results.sort(key=lambda result: result[0].order)
    if not options.no_save:
        publish_partial_results("speed", [measurement for _, measurement in results])
    print(f"\n{format_table(results)}")
    if failed:
        print(f"These measurements failed: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
