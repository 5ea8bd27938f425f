"""Engine discovery: use the configured engine, detect a running one, or launch dockerd.

Engines that are in swarm mode or locked by another daemon are never used.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from random import Random
from shlex import quote

from msgspec import Struct

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import background
from shoal_common.system.output_file import open_output
from worker.engines.docker.address import EngineAddress, parse_engine_address
from worker.engines.docker.engine import DockerEngine, EngineAddressIsShoal
from worker.engines.docker.responses import EngineApiError
from worker.engines.host_dns import read_text_or_empty
from worker.engines.launcher import EngineLauncher, EngineMissing
from worker.engines.lock import ENGINE_LOCK_DIR, EngineLock
from worker.interfaces import EngineError, EngineInfo, EngineUnavailable

DEFAULT_ENGINE_SOCKETS = ("/var/run/docker.sock", "/run/podman/podman.sock")
_REMOTE_ENGINE_WARNING = (
    "the engine at {} is on a remote host, so it can only run tasks without networks, published ports, "
    "secrets or configs. Run shoald on that host instead"
)
_RETRY_INTERVAL = 2.0
_log = logging.getLogger(__name__)


class EngineInSwarmMode(EngineError):
    """The engine is in Docker swarm mode, which would compete with Shoal for networks and tasks."""

    code = "engine_in_swarm_mode"

    def __init__(self, address: str) -> None:
        super().__init__(
            f"cannot use the engine at {address}: it is in Docker swarm mode. Run `shoal swarm adopt plan` "
            "to see how to migrate the swarm to Shoal, select another engine with --engine, or remove this "
            "host from the swarm with `docker swarm leave --force` (on the last manager, this deletes all "
            "services and secrets)"
        )


class EngineConfig(Struct, frozen=True, kw_only=True):
    """Engine settings. `engine` is `auto` or an address (unix://..., tcp://...)."""

    state: Path
    runtime: Path
    engine: str = "auto"
    own_socket: str = "/run/shoal/shoal.sock"
    """This daemon's API socket, which discovery must skip."""
    environ: Mapping[str, str] = {}
    default_sockets: tuple[str, ...] = DEFAULT_ENGINE_SOCKETS
    command: Sequence[str] = ("dockerd",)
    settings: Mapping[str, object] = {}
    """daemon.json settings for a managed dockerd. They override the host's daemon.json."""
    lock_dir: Path = ENGINE_LOCK_DIR


# -- engine selection ----------------------------------------------------------------------------------------
@asynccontextmanager
async def open_engine(config: EngineConfig, *, clock: Clock, rng: Random) -> AsyncIterator[DockerEngine]:
    """Select, lock and yield the node's engine.

    Raises EngineMissing, EngineInSwarmMode, EngineInUse or EngineAddressIsShoal. If a configured engine is
    not reachable yet, the block still runs and tasks wait for the engine.
    """
    launcher = EngineLauncher(
        state=config.state,
        runtime=config.runtime,
        clock=clock,
        rng=rng,
        command=config.command,
        settings=config.settings,
    )
    address = await choose_engine(config, launcher, clock=clock)
    loops = (launcher.run,) if address == launcher.address else ()
    async with background(*loops):
        if loops:
            await launcher.wait_ready()
        engine = DockerEngine(parse_engine_address(address, config.environ), clock=clock)
        try:
            engine_lock = hold_engine_lock(
                address,
                partial(_check_engine, engine),
                state=config.state,
                lock_dir=config.lock_dir,
                clock=clock,
            )
            async with engine_lock, background(engine.run):
                yield engine
        finally:
            engine.close()


async def choose_engine(config: EngineConfig, launcher: EngineLauncher, *, clock: Clock) -> str:
    """Return the engine address. `auto` persists its first choice, because that engine holds the node's
    tasks.
    """
    if config.engine != "auto":
        return config.engine
    address_file = config.state / "engine.address"
    chosen = read_chosen_engine(address_file)
    if chosen:
        return chosen

    address = await find_running_engine(config, clock)
    if not address and launcher.is_installed():
        address = launcher.address
    if not address:
        raise EngineMissing
    config.state.mkdir(parents=True, exist_ok=True, mode=0o700)
    with open_output(str(address_file)) as file:
        file.write(f"{address}\n".encode())
    return address


def read_chosen_engine(path: Path) -> str:
    """Return the address that `auto` persisted, or an empty string. Raises EngineError."""
    text = read_text_or_empty(path)
    address = text.strip()
    scheme, separator, location = address.partition("://")
    is_valid = bool(separator and location) and scheme.isalpha() and address.isprintable()
    # The daemon writes a trailing newline, but a manually edited file may lack one.
    is_truncated = (
        is_valid and not text.endswith("\n") and scheme == "unix" and not Path(location).is_socket()
    )
    if address and (not is_valid or is_truncated):
        raise EngineError(
            f"cannot read {path}: invalid content. To detect the engine again, delete the file with `rm "
            f"{quote(str(path))}`"
        )
    return address


async def find_running_engine(config: EngineConfig, clock: Clock) -> str:
    """Return the address of a running Docker-compatible engine, or an empty string."""
    docker_host = config.environ.get("DOCKER_HOST", "")
    # An explicit DOCKER_HOST disables the default candidates.
    if docker_host:
        candidates = [docker_host]
    else:
        candidates = [f"unix://{path}" for path in config.default_sockets]
    for address in candidates:
        # DOCKER_HOST may point to this daemon for use by other clients.
        if address.endswith(config.own_socket):
            continue
        if await _is_reachable(parse_engine_address(address, config.environ), clock):
            return address
    return ""


async def _is_reachable(address: EngineAddress, clock: Clock) -> bool:
    """Return True if an engine responds at `address`."""
    engine = DockerEngine(address, clock=clock)
    try:
        async with asyncio.timeout(10):
            await engine.info()
    except EngineUnavailable, TimeoutError, EngineAddressIsShoal:
        return False
    finally:
        engine.close()
    return True


# -- engine locking ------------------------------------------------------------------------------------------
@asynccontextmanager
async def hold_engine_lock(
    address: str,
    check_engine: Callable[[], Awaitable[EngineInfo]],
    *,
    state: Path,
    lock_dir: Path,
    clock: Clock,
) -> AsyncIterator[None]:
    """Validate the engine with `check_engine` and lock it, retrying in the background while it is
    unreachable.
    """
    holder = f"process {os.getpid()}, state {state}"
    locks = list[EngineLock]()

    async def acquire() -> None:
        info = await check_engine()
        locks.append(EngineLock(address, info.id, holder=holder, directory=lock_dir))

    async def acquire_when_reachable() -> None:
        while not locks:
            await clock.sleep(_RETRY_INTERVAL)
            try:
                await acquire()
            except EngineUnavailable, EngineApiError:  # some engines respond before they are ready
                continue
        # `background` expects its loops to run forever.
        await asyncio.Event().wait()

    try:
        await acquire()
    except EngineUnavailable as error:
        _log.error("%s; waiting for the engine", error)
    loops = () if locks else (acquire_when_reachable,)
    try:
        async with background(*loops):
            yield
    finally:
        for lock in locks:
            lock.release()


async def _check_engine(engine: DockerEngine) -> EngineInfo:
    """Fetch the engine's info and warn if it is remote. Raises EngineInSwarmMode."""
    info = await engine.info()
    if info.in_swarm_mode:
        raise EngineInSwarmMode(engine.address.text)
    if not await engine.is_local():
        _log.warning("%s", _REMOTE_ENGINE_WARNING.format(engine.address.text))
    return info
