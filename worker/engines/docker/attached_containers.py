"""Describes a standalone container for its network attachments, including whether Docker may restart it."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from worker.interfaces import TASK_LABEL, AttachedContainer


def read_attached_container(details: Mapping[str, Any]) -> AttachedContainer:
    """Convert an inspect response. May read a file of the engine."""
    state, config = details["State"], details.get("Config") or {}
    endpoints = (details.get("NetworkSettings") or {}).get("Networks") or {}
    is_running = state.get("Status") in ("running", "paused")
    return AttachedContainer(
        container_id=details["Id"],
        pid=int(state["Pid"]) if is_running else 0,
        stopped=not is_running and (state.get("Status") in ("exited", "dead") or bool(state.get("Error"))),
        may_restart=not is_running and _may_restart(details),
        last_run=f"{state.get('StartedAt')} {state.get('Error')}",
        name=details.get("Name", "").lstrip("/"),
        hostname=config.get("Hostname") or "",
        is_task=TASK_LABEL in (config.get("Labels") or {}),
        endpoints=endpoints,
        # A stopped container has only its statically assigned address.
        addresses={
            name: (settings.get("IPAMConfig") or {}).get("IPv4Address") or settings.get("IPAddress", "")
            for name, settings in endpoints.items()
        },
        nameservers=tuple((details.get("HostConfig") or {}).get("Dns") or ()),
    )


def _may_restart(details: Mapping[str, Any]) -> bool:
    """Apply the restart policy as dockerd does at its own start."""
    state, policy = details["State"], (details.get("HostConfig") or {}).get("RestartPolicy") or {}
    if state.get("Status") not in ("created", "exited"):
        return True  # in transition
    match policy.get("Name"):
        case None | "" | "no":
            return False
        case "on-failure":
            limit = policy.get("MaximumRetryCount")
            return bool(state.get("ExitCode")) and not (limit and details.get("RestartCount", 0) >= limit)
        case "unless-stopped":
            return not _was_stopped_manually(details)
        case _:
            return True


def _was_stopped_manually(details: Mapping[str, Any]) -> bool:
    """The API doesn't tell `docker stop` from the engine's shutdown. Returns False if it is unknown."""
    try:
        path = Path(details.get("HostnamePath") or "").with_name("config.v2.json")
        return json.loads(path.read_bytes()).get("HasBeenManuallyStopped") is True
    except OSError, ValueError:
        return False
