"""Names of the ulimits that Docker accepts for a container.

Separate from `shoal_common.api`, which is too slow for the CLI to import.
"""

ULIMITS = frozenset(
    (
        "core",
        "cpu",
        "data",
        "fsize",
        "locks",
        "memlock",
        "msgqueue",
        "nice",
        "nofile",
        "nproc",
        "rss",
        "rtprio",
        "rttime",
        "sigpending",
        "stack",
    )
)
