"""`shoald` on the process engine, without privileges.

Raft, the controllers, RPC, the API, the task runners and the userspace proxy are the product's. `_serve` lists
everything that is replaced.
"""

import asyncio
import ctypes
import json
import os
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.parse import unquote

from node_agent import main
from node_agent.config import Config
from node_agent.engine_setup.components import EngineComponents
from node_agent.process.log_setup import configure_logging
from shoal_common.aio.clock import Clock
from shoal_common.aio.helper_process import HelperProcess
from shoal_common.aio.supervise import background
from shoal_common.rpc.environment import configure_grpc_environment
from testkit.fakes.memory_images import MemoryImageStore
from testkit.fakes.memory_networks import MemoryNetworks
from testkit.loopback import ADDRESS_VARIABLE, IMAGE
from testkit.loopback.engine import ProcessEngine
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.interfaces import LocalImage

_PLACEHOLDER = LocalImage(id="sha256:" + "1" * 64, layers=("sha256:" + "2" * 64,))
_API_VERSION = "1.51"
_RESPONSES: dict[str, object] = {
    "/_ping": "OK",
    "/version": {"ApiVersion": _API_VERSION},
    "/info": {"OSType": "linux", "Architecture": os.uname().machine},
    "/containers/json": [],
    "/images/json": [],
    f"/images/{IMAGE}/json": {"Id": _PLACEHOLDER.id, "Config": {}},
    "/networks": [],
    "/networks/bridge": {"Name": "bridge", "Id": "bridge", "Driver": "bridge", "Scope": "local"},
    "/volumes": {"Volumes": []},
}
_PR_SET_NO_NEW_PRIVS, _CAPABILITY_VERSION_3, _CAP_DAC_OVERRIDE = 38, 0x20080522, 1


async def _answer_as_empty_engine(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer one of the Docker API requests that the daemon passes to its engine."""
    with closing(writer), suppress(EOFError, ConnectionError):
        target = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
        path = unquote(re.sub(r"^/v[\d.]+|\?.*", "", target))
        if path == "/events":
            writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
            await reader.read()
            return
        status = "200 OK" if path in _RESPONSES else "404 Not Found"
        body = json.dumps(_RESPONSES.get(path, {"message": f"the process engine has no {path}"}))
        writer.write(
            f"HTTP/1.1 {status}\r\nApi-Version: {_API_VERSION}\r\nContent-Type: application/json\r\n"
            f"Connection: close\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )


@asynccontextmanager
async def _open_process_engine(
    config: Config, *, clock: Clock, **_: object
) -> AsyncIterator[EngineComponents]:
    subnet = IPv4Network(f"{os.environ[ADDRESS_VARIABLE]}/24", strict=False)
    engine, path = ProcessEngine(config.data / "processes", subnet, clock), config.runtime / "engine.sock"
    images = MemoryImageStore(_PLACEHOLDER, names={IMAGE: _PLACEHOLDER.id})
    with (
        closing(await asyncio.start_unix_server(_answer_as_empty_engine, path)),
        closing(EngineClient(parse_engine_address(f"unix://{path}"))) as api,
    ):
        async with background(engine.run):
            yield EngineComponents(engine=engine, images=images, networks=MemoryNetworks(), api=api)


def _create_proxy_process(**options: Any) -> HelperProcess:
    options["module"] = "testkit.loopback.proxy"
    return HelperProcess(**options)


def _drop_capabilities() -> None:
    """Make the host's network and mounts unchangeable for this process and its children, even as root.

    Root keeps its access to files, because the checkout may be in another user's home directory.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    header, sets = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)()
    libc.capget(header, sets)
    kept = sets[0] & (1 << _CAP_DAC_OVERRIDE)
    if libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or libc.capset(header, type(sets)(kept, kept)):
        raise OSError(ctypes.get_errno(), "cannot drop capabilities")


def _serve(config: Config, reload: Callable[[], Config]) -> None:
    """Replace the function of `shoald` that requires root."""
    _drop_capabilities()
    configure_grpc_environment()
    configure_logging(level=config.log_level, log_format=config.log_format, debug=config.debug)
    replacements: dict[str, object] = {
        "node_agent.startup.check_kernel_support": lambda: "its tasks are plain processes",
        "node_agent.daemon.open_engine_components": _open_process_engine,
        # Mounting needs privileges, so secrets are ordinary files in the cluster's temporary directory.
        "node_agent.membership.worker_component.ensure_tmpfs": partial(Path.mkdir, mode=0o700, exist_ok=True),
        "worker.data_plane.userspace.driver.HelperProcess": _create_proxy_process,
        # A task that listens on its own address is reachable, although the address is on loopback.
        "worker.data_plane.kernel.connections._LOOPBACK_PREFIXES": ("127.0.0.", "[::1]"),
    }
    for target, replacement in replacements.items():
        patch(target, replacement).start()
    main._run(config, reload)  # noqa: SLF001 - the rest of the replaced function


if __name__ == "__main__":
    with patch.object(main, "_serve", _serve):
        main.main()
