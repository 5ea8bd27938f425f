"""Host side of secret extraction: prepares the container spec and reads the secrets from the container.

The task needs no dedicated image. It runs the host's `sleep` binary, bind-mounted into any local image. The
container is removed right after reading, and otherwise exits when the sleep ends.
"""

import re
import shutil
import subprocess
from base64 import b64encode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec

from node_agent.config import Config
from node_agent.host_tools.adoption.old_swarm import Json
from node_agent.host_tools.adoption.swarm_reader import TEMP_SERVICE_NAME, request_engine
from shoal_common.api.errors import FailedPrecondition, Unavailable

SECRET_DUMP_PATH = "/shoal-secrets"
"""Path in the container of the concatenated secrets."""
_SLEEP_SECONDS = 60
_LDD_LIBRARY = re.compile(r"(?<!\S)[^\s/]*(/\S+) \(0x")
_DEFAULT_ENGINE = "unix:///var/run/docker.sock"


def prepare_container_spec(engine: str) -> Json:
    """Remove leftover containers and return a ContainerSpec that only sleeps.

    Raises FailedPrecondition if the host has no images.
    """
    _remove_containers(engine)
    images = request_engine(engine, "/images/json")
    if not images:
        raise FailedPrecondition("this host has no images. Run `docker pull busybox` on it, then try again")
    smallest = min(images, key=lambda image: int(image["Size"]))
    image = request_engine(engine, f"/images/{smallest['Id']}/json")
    volumes = (image.get("Config") or {}).get("Volumes") or ()
    executable = shutil.which("sleep") or "/bin/sleep"
    # The image may have a different libc, or none.
    libraries = subprocess.run(("ldd", executable), capture_output=True, text=True, check=False).stdout
    return {
        "Image": image["Id"],
        "Command": [executable, str(_SLEEP_SECONDS)],
        "Mounts": _build_mounts((executable, *_LDD_LIBRARY.findall(libraries)), tuple(volumes)),
        "User": "0",
        "Dir": "/",
        # The image's health check would fail without its normal process and kill the task.
        "Healthcheck": {"Test": ["NONE"]},
        "StopGracePeriod": 0,
    }


def _build_mounts(files: Sequence[str], volumes: Sequence[str]) -> Sequence[Json]:
    """Return bind mounts for the host files, and a tmpfs for each volume that the image declares."""
    binds: list[Json] = [{"Type": "bind", "Source": file, "Target": file, "ReadOnly": True} for file in files]
    return binds + [{"Type": "tmpfs", "Target": volume} for volume in volumes]


def read_secret_dump(engine: str, container: str) -> bytes:
    """Read the secret dump from the container, then remove all extraction containers."""
    pid = request_engine(engine, f"/containers/{container}/json")["State"]["Pid"]
    try:
        return Path(f"/proc/{pid}/root{SECRET_DUMP_PATH}").read_bytes()  # the engine API returns empty files
    except OSError as error:
        raise Unavailable(
            f"cannot read secrets from the temporary task (PID {pid}): {error.strerror}. Run the command on "
            "the engine's host"
        ) from error
    finally:
        _remove_containers(engine)


def _remove_containers(engine: str) -> None:
    """Remove the extraction containers without waiting for the swarm to do so."""
    label = quote(msgspec.json.encode({"label": [f"com.docker.swarm.service.name={TEMP_SERVICE_NAME}"]}))
    for container in request_engine(engine, f"/containers/json?all=1&filters={label}"):
        with suppress(Unavailable):  # removal already in progress
            request_engine(engine, f"/containers/{container['Id']}?force=1&v=1", method="DELETE")


def resolve_engine_address(config: Config, request: Mapping[str, Any]) -> str:
    """Return the address of the old swarm's engine on this host."""
    return str(request.get("engine") or (config.engine if "://" in config.engine else _DEFAULT_ENGINE))


def container_spec_step(config: Config, request: Mapping[str, Any]) -> Json:
    return prepare_container_spec(resolve_engine_address(config, request))


def take_step(config: Config, request: Mapping[str, Any]) -> str:
    return b64encode(read_secret_dump(resolve_engine_address(config, request), request["container"])).decode()
