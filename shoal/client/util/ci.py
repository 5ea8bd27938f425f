"""Detects whether the client runs in a CI job."""

from collections.abc import Mapping


def is_ci_job(env: Mapping[str, str]) -> bool:
    return env.get("CI", "").lower() not in ("", "0", "false")
