"""Collection of engine facts: version, settings and Shoal-managed objects.

Discovery follows the daemon's order: the configured engine, the previously selected one, then the default
sockets.
"""

import json
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.parse import quote

import msgspec

from node_agent.config import Config
from node_agent.engine_setup.components import is_containerd
from node_agent.host.dockerd import find_dockerd_pid, get_config_path, parse_bool_flag, read_cmdline
from node_agent.host_tools import http_client
from node_agent.host_tools.doctor.facts import EngineFacts
from node_agent.host_tools.engine_settings import LIVE_RESTORE_KEY, parse_dockerd_config
from node_agent.host_tools.http_client import REQUEST_ERRORS, container_name
from shoal_common.api.errors import FailedPrecondition
from worker.data_plane.plan.object_names import NETWORK_LABEL
from worker.engines.discovery import DEFAULT_ENGINE_SOCKETS, read_chosen_engine
from worker.engines.docker.address import EngineAddress, parse_engine_address
from worker.engines.docker.states import is_shoal_daemon, parse_engine_info
from worker.engines.docker.versions import is_podman_response
from worker.engines.lock import read_lock_holder
from worker.interfaces import CLUSTER_LABEL, EngineError
lazy from node_agent.host_tools.doctor.gather_containerd import inspect_containerd


def inspect_engine(config: Config, daemon_pid: int) -> EngineFacts:
    """Discover and query the engine. `daemon_pid` is the shoald that uses it, or 0."""
    if is_containerd(config):
        engine = inspect_containerd(config)
        return _add_claim_holder(engine, daemon_pid) if engine.engine_id else engine
    own_socket = config.runtime / "engine" / "docker.sock"
    own_address = f"unix://{own_socket}"
    chosen = _read_engine_address(config)
    if chosen == own_address and not daemon_pid and not own_socket.exists():
        chosen = ""  # the managed engine only runs while shoald does
    # Shoal itself may be listening on a default socket. If so, try the next one.
    for address in [chosen] if chosen else _find_default_sockets(config):
        try:
            facts = _query_engine(parse_engine_address(address, _read_daemon_environment(daemon_pid)))
        except (*REQUEST_ERRORS, EngineError) as error:
            facts = EngineFacts(address=address, problem=f"not responding: {error}")
            if address == own_address:
                log = Path(config.engine_root or config.data_root) / "engine" / "dockerd.log"
                facts = msgspec.structs.replace(facts, log=str(log))
            return facts
        if facts is not None:
            return _add_claim_holder(facts, daemon_pid)
    return EngineFacts(startable=shutil.which("dockerd") is not None)


def _add_claim_holder(facts: EngineFacts, daemon_pid: int) -> EngineFacts:
    """Set `holder` if a process other than this daemon has claimed the engine."""
    # Two daemons sharing an engine would remove each other's containers.
    holder = read_lock_holder(facts.engine_id)
    if holder.startswith(f"process {daemon_pid},"):
        return facts
    return msgspec.structs.replace(facts, holder=holder)


# -- Docker and Podman ---------------------------------------------------------------------------------------
def _read_engine_address(config: Config) -> str:
    """Return the configured or previously selected engine address, or an empty string."""
    if "://" in config.engine:
        return config.engine
    if config.engine == "podman":
        return "unix:///run/podman/podman.sock"
    address_file = Path(config.engine_root or config.data_root) / "engine.address"
    try:
        return read_chosen_engine(address_file)
    except EngineError:  # reported by the state directory check
        return ""


def _find_default_sockets(config: Config) -> Iterator[str]:
    """Yield the default engine sockets that exist, for when no engine has been selected yet."""
    paths = [str(config.runtime / "engine" / "docker.sock")]
    if config.engine == "auto":
        paths += DEFAULT_ENGINE_SOCKETS
    for path in paths:
        if os.path.exists(path):
            yield f"unix://{path}"


def _read_daemon_environment(daemon_pid: int) -> Mapping[str, str]:
    """Return the daemon's environment, which holds the engine connection settings.

    Falls back to this process's environment if the daemon's is unreadable.
    """
    if not daemon_pid:
        return os.environ
    try:
        content = os.fsdecode(Path(f"/proc/{daemon_pid}/environ").read_bytes())
    except OSError:
        return os.environ
    variables = dict(pair.partition("=")[::2] for pair in content.split("\0") if pair)
    return variables or os.environ


def _query_engine(address: EngineAddress) -> EngineFacts | None:
    """Query the engine, or return None if the address belongs to shoald. Raises one of FAILURES."""
    get = partial(http_client.call_api, address.url, tls=address.tls)
    version, info = get("/version"), get("/info")
    if is_shoal_daemon(version):
        return None

    label_filter = quote(json.dumps({"label": [NETWORK_LABEL]}))
    rows = get(f"/networks?filters={label_filter}")
    networks = {network["Name"]: network["Labels"][NETWORK_LABEL] for network in rows}

    task_containers: dict[str, str] = {}
    standalone_containers: dict[str, tuple[str, ...]] = {}
    for container in get("/containers/json?all=1"):
        name, labels = container_name(container), container["Labels"] or {}
        if CLUSTER_LABEL in labels:
            task_containers[name] = labels[CLUSTER_LABEL]
            continue
        # Users can attach their own containers, and a purge keeps networks that have any.
        for network in networks:
            if network in container["NetworkSettings"]["Networks"]:
                standalone_containers[network] = (*standalone_containers.get(network, ()), name)

    live_restore = bool(info.get("LiveRestoreEnabled"))
    return EngineFacts(
        address=address.socket or address.text,
        engine_id=parse_engine_info(info, version).id,
        data_root=str(info.get("DockerRootDir") or ""),
        version=version.get("Version", ""),
        api=version.get("ApiVersion", ""),
        cgroup_version=str(info.get("CgroupVersion", "")),
        in_swarm=(info.get("Swarm") or {}).get("LocalNodeState", "inactive") not in ("", "inactive"),
        # Podman is daemonless.
        live_restore=live_restore or is_podman_response(version),
        config_without_live_restore=_find_config_without_live_restore(info["DockerRootDir"])
        if live_restore and address.socket
        else "",
        warnings=tuple(info.get("Warnings") or ()),
        networks=networks,
        standalone_containers=standalone_containers,
        task_containers=task_containers,
    )


def _find_config_without_live_restore(data_root: str) -> str:
    """Return the configuration file's path if dockerd would lose `live-restore` on its next start.

    This happens when the file has been edited since dockerd started.
    """
    dockerd = find_dockerd_pid(data_root)
    if not dockerd:
        return ""
    # dockerd may have exited, or its configuration may be invalid. Neither stops containers.
    with suppress(OSError, FailedPrecondition):
        command = read_cmdline(dockerd)
        file = get_config_path(command, os.readlink(f"/proc/{dockerd}/cwd"))
        settings = parse_dockerd_config(file.read_bytes() if file.exists() else b"", path=file)
        if (
            parse_bool_flag(command, f"--{LIVE_RESTORE_KEY}") is None
            and settings.get(LIVE_RESTORE_KEY) is not True
        ):
            return str(file)
    return ""
