"""The flags of `docker compose` that project commands reject, each with an alternative.

A test compares this table with Compose's help. The texts are templates for `fill_template`.
"""

from collections.abc import Mapping

ANY_COMMAND = "*"
_BUILD_WITH_COMPOSE = "run `docker compose build` with this flag, then `<up --no-build>`"
_NO_INTERPOLATE = "use --no-interpolate to show the files without variable substitution"

REJECTED_FLAGS: Mapping[str, Mapping[str, str]] = {
    ANY_COMMAND: {
        "all-resources": "only the networks and volumes that services use are created, so add them to one",
        "dry-run": "this command has no preview. To preview a deployment, run `<up --dry-run>`",
    },
    "build": dict.fromkeys(("check", "print"), _BUILD_WITH_COMPOSE),
    "config": {
        "lock-image-digests": "omit it, because `up` pins image digests at deploy time",
        "no-normalize": _NO_INTERPOLATE,
        "no-path-resolution": _NO_INTERPOLATE,
        "resolve-image-digests": "omit it, because `up` resolves image digests at deploy time",
    },
}


def find_alternative(command: str, flag: str) -> str:
    """Return what to use instead of a flag that the command lacks, or an empty string."""
    return REJECTED_FLAGS.get(command, {}).get(flag) or REJECTED_FLAGS[ANY_COMMAND].get(flag, "")
