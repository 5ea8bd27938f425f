"""Collection of swarm facts: the daemon's status, and each manager's reachability and clock skew."""

import socket
import ssl
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from email.utils import parsedate_to_datetime
from functools import partial
from typing import NamedTuple

from node_agent.config import Config
from node_agent.host.addresses import split_port
from node_agent.host_tools.doctor.facts import EngineFacts, MemberFacts, SnapshotFacts, SwarmFacts
from node_agent.host_tools.doctor.firewall_checks import BOOTSTRAP_PORT_OFFSET
from node_agent.host_tools.http_client import DEFAULT_TIMEOUT, REQUEST_ERRORS, call_api
from node_agent.snapshots.files import SnapshotDirectory
from shoal_common.api.storage.snapshot_settings import snapshot_settings_from_labels
from shoal_common.http.sync_request import request

_INFO_TIMEOUT = 10.0
"""In seconds. Longer than the default, because the daemon queries its engine first."""


def fetch_swarm_facts(config: Config, engine: EngineFacts) -> SwarmFacts:
    """Query the daemon's swarm status, omitting warnings that originate from its engine."""
    # Prefer a Unix socket, where root needs no client certificate.
    address = next((host for host in config.hosts if host.startswith("unix://")), config.hosts[0])
    try:
        info = call_api(address, "/info", timeout=_INFO_TIMEOUT)
        swarm = info["Swarm"]
        warnings = info.get("Warnings") or ()
        managers = swarm["RemoteManagers"] or ()
        spec = (swarm.get("Cluster") or {}).get("Spec") or {}
        return SwarmFacts(
            address=address,
            state=swarm["LocalNodeState"],
            error=swarm["Error"],
            warnings=tuple(warning for warning in warnings if warning not in engine.warnings),
            managers=tuple(manager["Addr"] for manager in managers),
            labels=spec.get("Labels") or {},
        )
    except REQUEST_ERRORS as error:
        return SwarmFacts(address=address, problem=str(error))


def read_snapshot_facts(member: MemberFacts | None, swarm: SwarmFacts | None) -> SnapshotFacts | None:
    """Return the status of the snapshots configured by cluster labels, or None if they are disabled."""
    if member is None or swarm is None:
        return None
    with suppress(ValueError):
        settings = snapshot_settings_from_labels(swarm.labels)
        if settings is not None:
            newest = SnapshotDirectory.for_node(
                settings, member.cluster_id, member.node_id
            ).find_latest_time()
            return SnapshotFacts(directory=settings.directory, interval=settings.every, newest=newest)
    return None


# -- managers ------------------------------------------------------------------------------------------------
class ManagerFacts(NamedTuple):
    """The manager probe fields of `HostFacts`."""

    skews: Mapping[str, float]
    silent: Mapping[str, str]
    clockless: Mapping[str, str]


class _ManagerProbe(NamedTuple):
    skew: float | None
    connect_error: str
    clock_error: str


def probe_managers(
    member: MemberFacts | None, swarm: SwarmFacts | None, *, timeout: float = DEFAULT_TIMEOUT
) -> ManagerFacts:
    """Probe all other managers, using the running daemon's manager list, or the last saved list as a
    fallback.
    """
    if member is None:
        return ManagerFacts({}, {}, {})
    # The saved list may be stale.
    addresses = (() if swarm is None else swarm.managers) or member.managers
    # Skip this node, which can reach itself even if no other host can.
    others = sorted({*addresses} - {member.address})
    # Probe in parallel, because each unresponsive manager takes the full timeout.
    with ThreadPoolExecutor(max_workers=16) as pool:
        results = list(pool.map(partial(_probe_manager, timeout=timeout), others))
    managers = dict(zip(others, results, strict=True))
    skews, connect_errors, clock_errors = dict[str, float](), dict[str, str](), dict[str, str]()
    for name, manager in managers.items():
        if manager.skew is not None:
            skews[name] = manager.skew
        if manager.connect_error:
            connect_errors[name] = manager.connect_error
        elif manager.clock_error:
            clock_errors[name] = manager.clock_error
    return ManagerFacts(skews, connect_errors, clock_errors)


def _probe_manager(manager: str, *, timeout: float) -> _ManagerProbe:
    host, port = split_port(manager)
    connect_error = clock_error = ""
    skew: float | None = None
    try:
        _probe_tls(host, port, timeout=timeout)
    except TimeoutError:
        connect_error = f"timed out after {timeout:g} s"
    except ssl.SSLError:
        connect_error = "TLS handshake failed (not a Shoal manager)"
    except OSError as error:
        connect_error = error.strerror or str(error)
    try:
        # The join port is separate, and a firewall may block it independently.
        skew = _measure_skew(host, port + BOOTSTRAP_PORT_OFFSET, timeout=timeout)
    except (*REQUEST_ERRORS, TypeError) as error:
        clock_error = str(error)
    return _ManagerProbe(skew, connect_error, clock_error)


def _probe_tls(host: str, port: int, *, timeout: float) -> None:
    """Attempt a TLS handshake without a client certificate.

    A TCP connect is not enough, because the kernel accepts connections for a hung manager.
    """
    context = _create_unverified_context()
    context.set_alpn_protocols(["h2"])
    with (
        socket.create_connection((host, port), timeout=timeout) as connection,
        context.wrap_socket(connection),
    ):
        pass


def _create_unverified_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _measure_skew(host: str, port: int, *, timeout: float) -> float:
    """Return the manager's clock skew in seconds, from the Date header on its join port.

    The result is advisory, because the certificate is not verified.
    """
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    with request(
        "GET", f"https://{address}/ca", timeout=timeout, context=_create_unverified_context()
    ) as response:
        remote_time = parsedate_to_datetime(response.headers.get("date", "")).timestamp()
    skew = remote_time - time.time()
    # The Date header has one-second resolution.
    return skew if abs(skew) > 1.5 else 0.0
