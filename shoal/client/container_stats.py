"""Container CPU and memory usage, calculated from an engine `stats` sample.

The engine reports only raw kernel counters. The formulas match the Docker CLI's, so that `shoal stats` and
`docker stats` agree.
"""

from shoal.client.connection.client import Json


def calculate_memory_usage(sample: Json) -> int:
    """Return the memory usage in bytes, excluding inactive page cache.

    Otherwise, any container that reads files would appear to be at its limit. The cache counter has different
    names in cgroup v1 and v2.
    """
    memory = sample.get("memory_stats") or {}
    details, used = memory.get("stats") or {}, memory.get("usage") or 0
    cache = details.get("total_inactive_file", details.get("inactive_file", 0))
    return int(used - cache if cache < used else used)


def calculate_cpu_usage(sample: Json) -> float:
    """Return the CPU usage in cores since the previous sample, or since boot for the first sample.

    The container and host counters are both in nanoseconds of CPU time.
    """
    current, previous = sample.get("cpu_stats") or {}, sample.get("precpu_stats") or {}
    cpu_delta = current.get("cpu_usage", {}).get("total_usage", 0) - previous.get("cpu_usage", {}).get(
        "total_usage", 0
    )
    system_delta = current.get("system_cpu_usage", 0) - previous.get("system_cpu_usage", 0)
    # Older engines report per-CPU usage instead of `online_cpus`.
    cpu_count = current.get("online_cpus") or len(current.get("cpu_usage", {}).get("percpu_usage") or ()) or 1
    # The container's counter resets when it restarts.
    if cpu_delta <= 0 or system_delta <= 0:
        return 0.0
    usage: float = cpu_delta / system_delta * cpu_count
    return usage
