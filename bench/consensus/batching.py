"""Benchmark the effect of the batch window.

Alternates the same load between two three-manager clusters, one with the window and one without.

    make bench-batching

Takes about four minutes. Writes bench/results/batching.json.
"""

import argparse
import sys
from collections import defaultdict

from bench.network.dns import read_cpu_seconds
from bench.peers import SystemUnderTest
from bench.report import Measurement, publish_results
from bench.scalability.api import measure_create_rate, three_managers
from node_agent.main import main as shoald
from shoal_common.aio.batch_window import BatchWindow

CONNECTIONS = 8
NO_WINDOW_COMMAND = "shoald-without-window"
"""First argument that makes this module run as a daemon with the batch window disabled."""


def measure_rate_and_cpu(
    side: SystemUnderTest, managers: tuple[SystemUnderTest, SystemUnderTest], round_: int
) -> tuple[float, float]:
    """Return the creates per second, and the CPU seconds that the leader and one follower spent on creating
    and removing the services.
    """
    before = sum(read_cpu_seconds(manager.pids[0]) for manager in managers)
    create_rate = measure_create_rate(side, CONNECTIONS, round_)
    return create_rate, sum(read_cpu_seconds(manager.pids[0]) for manager in managers) - before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    rates, seconds = (
        defaultdict[tuple[str, bool], list[float]](list),
        defaultdict[tuple[str, bool], list[float]](list),
    )
    with (
        three_managers() as windowed,
        three_managers(
            "plain", "10.96.0", ("-m", "bench.consensus.batching", NO_WINDOW_COMMAND)
        ) as unwindowed,
    ):
        for number in range(rounds):
            for index, name in enumerate(("leader", "follower")):
                for has_window in (True, False) if number % 2 else (False, True):
                    managers = windowed if has_window else unwindowed
                    create_rate, cpu_seconds = measure_rate_and_cpu(managers[index], managers, number)
                    rates[name, has_window].append(create_rate)
                    seconds[name, has_window].append(cpu_seconds)
                    print(
                        (
                            f"{name}, {'with' if has_window else 'without'}: {create_rate:.0f} /s, {cpu_seconds:.2f} s of "
                            "processor time"
                        ),
                        flush=True,
                    )
    publish_results(
        "batching",
        [
            Measurement(f"batching.create_per_s_{name}", "/s", rates[name, True], rates[name, False])
            for name in ("leader", "follower")
        ]
        + [
            Measurement(f"batching.processor_s_{name}", "s", seconds[name, True], seconds[name, False])
            for name in ("leader", "follower")
        ],
    )


if __name__ == "__main__":
    if sys.argv[1:2] == [NO_WINDOW_COMMAND]:
        BatchWindow.is_open = property(lambda _: False)  # type: ignore[assignment, method-assign]
        BatchWindow.is_full = lambda _, __: True  # type: ignore[method-assign, assignment]
        sys.argv[1:2] = []
        shoald()
    else:
        main()
