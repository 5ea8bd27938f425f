"""Transforms dockerd's container records when the engine leaves or rejoins a swarm. Performs no I/O.

A record consists of `config.v2.json` and `hostconfig.json`. Unrelated fields are preserved.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from shoal_common.api.values import Value
from worker.interfaces import CLUSTER_LABEL

TASK_LABEL = "com.docker.swarm.task.id"
Json = Mapping[str, Any]


class ContainerRecord(Value, frozen=True, kw_only=True):
    """A container's `config.v2.json` and `hostconfig.json`."""

    config: Json
    host_config: Json = msgspec.field(name="Host")

    @property
    def labels(self) -> Mapping[str, str]:
        return self.config["Config"].get("Labels") or {}

    @property
    def is_task(self) -> bool:
        """True if the container belongs to a swarm service."""
        return TASK_LABEL in self.labels

    @property
    def pid(self) -> int:
        """PID of the main process, or 0 if the container is not running."""
        state = self.config["State"]
        return int(state["Pid"]) if state["Running"] else 0


def adopt_record(record: ContainerRecord, *, cluster_id: str, networks: Mapping[str, str]) -> ContainerRecord:
    """Return the record rewritten for an engine that is outside any swarm.

    - Tasks get Shoal's cluster label.
    - Standalone containers on an old overlay are pointed at its replacement. Otherwise they could not be
      restarted or connected to another network.
    - AutoRemove is disabled for running containers, because dockerd 20.10 would kill and remove them on
      startup.
    """
    config, host_config = record.config, record.host_config
    if record.pid and host_config.get("AutoRemove"):
        host_config = {**host_config, "AutoRemove": False}
    if record.is_task:
        return _with_labels(
            ContainerRecord(config=config, host_config=host_config),
            {**record.labels, CLUSTER_LABEL: cluster_id},
        )
    settings = config.get("NetworkSettings") or {}
    if settings.get("HasSwarmEndpoint"):  # dockerd would wait for a swarm before starting the container
        config = {**config, "NetworkSettings": {**settings, "HasSwarmEndpoint": False}}
    mode = str(host_config.get("NetworkMode"))
    if mode in networks:
        host_config = {**host_config, "NetworkMode": networks[mode]}
    return ContainerRecord(config=config, host_config=host_config)


def revert_record(record: ContainerRecord, original: ContainerRecord) -> ContainerRecord:
    """Undo `adopt_record` for a return to the old swarm, keeping unrelated changes made since `original`."""
    if record.is_task:
        labels = {name: value for name, value in record.labels.items() if name != CLUSTER_LABEL}
        return _with_labels(record, labels)
    settings = dict(record.config.get("NetworkSettings") or {})
    original_settings = original.config.get("NetworkSettings") or {}
    for key in ("Networks", "HasSwarmEndpoint"):
        if key in original_settings:
            settings[key] = original_settings[key]
    return ContainerRecord(
        config={**record.config, "NetworkSettings": settings},
        host_config={**record.host_config, "NetworkMode": original.host_config.get("NetworkMode")},
    )


def _with_labels(record: ContainerRecord, labels: Mapping[str, str]) -> ContainerRecord:
    container = {**record.config["Config"], "Labels": labels}
    return ContainerRecord(config={**record.config, "Config": container}, host_config=record.host_config)
