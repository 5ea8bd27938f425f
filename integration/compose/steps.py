"""The vocabulary of the scenarios: steps, and services whose containers record what happens to them."""

import json
import signal
from collections.abc import Mapping
from typing import Any, NamedTuple

IMAGE = "${REGISTRY}/box:1"
_SCRIPT = (
    "trap 'echo TERM >> /data/$$V_NAME; exit 0' TERM; trap 'echo USR1 >> /data/$$V_NAME' USR1;"
    "mkdir -p /anon /data; [ -z $$V_ANON ] || echo start >> /anon/log;"
    "echo '<'$$V_NAME-1'>'; echo '<'$$V_NAME-2'>'; touch /tmp/ready; while :; do sleep 9999 & wait; done"
)
MARKS = r"<[^<>\n]*>"
"""The containers' output is in angle brackets, which sets it apart from each program's progress messages."""
LINES = r".+"


class Step(NamedTuple):
    """A command line. PROJECT stands for the project's name."""

    line: str
    output: str = ""
    """A pattern whose matches in the standard output are compared. Compose must print at least one."""
    code: int = 0
    """Compose's exit code, so that a mistake in a scenario doesn't pass as two equal failures."""
    files: Mapping[str, str] = {}
    """Written before the command."""
    env: Mapping[str, str] = {}
    stdin: bytes = b""
    is_async: bool = False
    """True if the command may return before its containers have exited."""
    interruption: Interruption | None = None
    difference: str = ""
    """The first cell of the row in the manual that explains `shoal`."""
    shoal: Mapping[str, Any] = {}
    """The observations in which Shoal deliberately differs, with their values. None means absent, and `...` anything."""


class Interruption(NamedTuple):
    """For a command that keeps running: wait for `after`, do the step, wait for `until`, and send the signal."""

    after: str
    meanwhile: Step | None = None
    until: str = ""
    signal: int = signal.SIGINT


def service(name: str, **keys: Any) -> dict[str, Any]:
    """A service that runs until SIGTERM. It logs its signals in /data, and its starts in /anon."""
    is_anonymous = "/anon" in keys.get("volumes", ()) or "volume" in keys.get("image", "")
    environment = {"V_NAME": name, "V_ANON": "1" * is_anonymous, "V_RELEASE": f"${{{name.upper()}:-1}}"}
    defaults = {"image": IMAGE, "command": ["sh", "-c", _SCRIPT], "environment": environment}
    defaults["stop_grace_period"] = "2m"  # so that a busy machine kills no container or hook
    # Without a network, a container starts with much less processor time.
    network = {} if keys.keys() & {"ports", "networks"} else {"network_mode": "none"}
    merged = {**defaults, **network, **keys, "volumes": ["data:/data", *keys.get("volumes", ())]}
    return {name: {key: value for key, value in merged.items() if value != ""}}


def job(name: str, script: str, **keys: Any) -> dict[str, Any]:
    return service(name, command=["sh", "-c", script], **keys)


def define(*services: Mapping[str, Any], file: str = "compose.yaml", **sections: Any) -> dict[str, str]:
    merged = {name: keys for one in services for name, keys in one.items()}
    return {file: json.dumps({"services": merged, "volumes": {"data": {}}, **sections}, indent=1)}
