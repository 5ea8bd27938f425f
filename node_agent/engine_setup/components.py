"""The container engine interfaces that the daemon uses, and their configuration."""

import os
from pathlib import Path

from msgspec import Struct

from node_agent.config import Config
from worker.engines.discovery import DEFAULT_ENGINE_SOCKETS, EngineConfig
from worker.engines.docker.client import EngineClient
from worker.interfaces import Engine, EngineNetworks, ImageStore

_CONTAINERD = "containerd"


class EngineComponents(Struct, frozen=True, kw_only=True):
    """The engine's interfaces for the worker, and its API client."""

    engine: Engine
    images: ImageStore
    networks: EngineNetworks
    api: EngineClient
    """Upstream for non-swarm API requests."""


def is_containerd(config: Config) -> bool:
    return config.engine.partition(":")[0] == _CONTAINERD


def build_engine_config(config: Config) -> EngineConfig:
    """Return the settings for discovering or starting the engine.

    `dockerd` always starts a managed engine. `auto` prefers one that is already running.
    """
    is_managed = config.engine == "dockerd"
    aliases = {"dockerd": "auto", "podman": "unix:///run/podman/podman.sock"}
    return EngineConfig(
        state=Path(config.engine_root or config.data_root),
        runtime=config.runtime,
        engine=aliases.get(config.engine, config.engine),
        own_socket=config.socket_path,
        # Disable discovery to force starting an engine.
        environ={} if is_managed else dict(os.environ),
        default_sockets=() if is_managed else DEFAULT_ENGINE_SOCKETS,
        settings=config.engine_options,
    )
