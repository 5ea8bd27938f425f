"""Configuration and startup of the containerd engine.

Imported only if containerd is selected, because it is slow to load.
"""

import logging
import shutil
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path

import msgspec
from msgspec.structs import fields

from node_agent.config import Config
from node_agent.containerd_api.server import ContainerdApi
from node_agent.engine_setup.components import EngineComponents, build_engine_config
from node_agent.process import system
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import background
from shoal_common.api.errors import InvalidValue
from worker.data_plane.userspace.relay import Relay, select_ipv4_loopback
from worker.engines.containerd.bundle.apparmor import is_apparmor_enabled
from worker.engines.containerd.engine import SHARED_SHIMS, ContainerdConfig, ContainerdEngine
from worker.engines.containerd.registry_hosts import RegistrySettings
from worker.engines.containerd.runtimes import RuntimeSettings
from worker.engines.discovery import find_running_engine, hold_engine_lock
from worker.engines.docker.address import EngineAddress, parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.image_store import DockerImageStore
from worker.engines.host_dns import DnsSettings
from worker.engines.lock import ENGINE_LOCK_DIR
from worker.interfaces import EngineError

_log = logging.getLogger(__name__)
_CONTAINERD = "containerd"
_CONTAINERD_SOCKETS = ("/run/containerd/containerd.sock", "/run/docker/containerd/containerd.sock")
"""The system containerd, and the instance managed by dockerd."""
_SUPPORTED_OPTIONS = frozenset(
    field.encode_name for kind in (RegistrySettings, RuntimeSettings, DnsSettings) for field in fields(kind)
)
_SHIM_MODES = {"shared": SHARED_SHIMS, "task": 0}


class ContainerdMissing(EngineError):
    """containerd is selected, but none of the default sockets exists."""

    def __init__(self) -> None:
        super().__init__(
            f"containerd not found: no socket at {' or '.join(_CONTAINERD_SOCKETS)}. Install containerd 1.7 "
            "or later and runc (Debian 13, Ubuntu: `apt-get install containerd`), or pass --engine "
            "containerd:///path/of/containerd.sock"
        )


@asynccontextmanager
async def open_containerd(config: Config, *, clock: Clock) -> AsyncIterator[EngineComponents]:
    """Run the containerd engine for the duration of the block.

    If a dockerd is running, its images are made available too.
    """
    settings = build_containerd_config(config)
    if unknown := find_unsupported_options(config.engine_options):
        _log.warning(
            "ignoring engine-options not supported with containerd: %s (supported: %s)",
            ", ".join(unknown),
            ", ".join(sorted(_SUPPORTED_OPTIONS)),
        )
    if is_apparmor_enabled() and shutil.which("apparmor_parser") is None:
        _log.warning(
            "AppArmor is enabled but apparmor_parser is missing, so tasks run unconfined (on Debian or "
            "Ubuntu, run `apt-get install apparmor`)"
        )
    engine = ContainerdEngine(settings, clock=clock, generate_id=system.generate_container_id)
    # As in Docker, published ports accept IPv6. The relay forwards those connections over IPv4.
    relay = Relay[int](None, select_ipv4_loopback)
    engine.networks.sockets.relay_ipv6 = relay.serve
    try:
        engine_lock = hold_engine_lock(
            f"containerd://{settings.socket}",
            engine.info,
            state=config.data,
            lock_dir=ENGINE_LOCK_DIR,
            clock=clock,
        )
        async with engine_lock, background(relay.run, engine.run), AsyncExitStack() as exit_stack:
            docker: EngineClient | None = None
            docker_address = await find_running_engine(build_engine_config(config), clock)
            if docker_address:
                docker = exit_stack.enter_context(closing(EngineClient(parse_engine_address(docker_address))))
                # Reuse dockerd's images instead of pulling them.
                engine.registries.docker = DockerImageStore(docker)
            # The rest of the daemon uses the Docker API, so serve an implementation backed by containerd.
            address = EngineAddress(_CONTAINERD, path=str(settings.runtime / "docker-api.sock"))
            api = ContainerdApi(engine, docker, socket=Path(address.path), clock=clock)
            client = exit_stack.enter_context(closing(EngineClient(address)))
            async with background(api.run):
                yield EngineComponents(
                    engine=engine, images=engine.image_store, networks=engine.networks, api=client
                )
    finally:
        await engine.close()


def build_containerd_config(config: Config) -> ContainerdConfig:
    """Return the containerd engine's settings. Raises InvalidArgument or ContainerdMissing."""
    if config.shims not in _SHIM_MODES:
        raise InvalidValue(
            f"invalid value {config.shims!r} for shims: expected {' or '.join(_SHIM_MODES)}",
            "shims",
            config.shims,
        )
    return ContainerdConfig(
        socket=find_containerd_socket(config.engine),
        state=Path(config.engine_root or config.data_root) / _CONTAINERD,
        runtime=config.runtime / _CONTAINERD,
        shims=_SHIM_MODES[config.shims],
        registries=parse_engine_settings(config.engine_options, RegistrySettings),
        runtimes=parse_engine_settings(config.engine_options, RuntimeSettings),
        dns=parse_engine_settings(config.engine_options, DnsSettings),
    )


def find_unsupported_options(options: Mapping[str, object]) -> Sequence[str]:
    """Return the daemon.json keys that only dockerd supports."""
    unknown = [key for key in options if key not in _SUPPORTED_OPTIONS]
    runtimes = options.get("runtimes")
    if isinstance(runtimes, dict):
        for name, runtime in runtimes.items():
            keys = runtime if isinstance(runtime, dict) else ()
            unknown += [f"runtimes.{name}.{field_name}" for field_name in keys if field_name != "path"]
    return unknown


def parse_engine_settings[T](options: Mapping[str, object], kind: type[T]) -> T:
    """Decode the daemon.json options into the given settings type. Raises InvalidArgument."""
    try:
        return msgspec.convert(options, kind)
    except msgspec.ValidationError as error:
        raise InvalidValue(f"invalid engine-options: {error}", "engine-options") from error


def find_containerd_socket(engine: str) -> Path:
    """Return the configured socket, or the first default socket that exists. Raises ContainerdMissing."""
    if path := engine.removeprefix(_CONTAINERD).removeprefix("://"):
        return Path(path)
    existing = [Path(path) for path in _CONTAINERD_SOCKETS if Path(path).is_socket()]
    if not existing:
        raise ContainerdMissing
    return existing[0]
