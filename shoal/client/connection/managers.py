"""The SSH addresses of a cluster's managers, stored beside a context so that commands can fail over."""

from __future__ import annotations

import json
from collections.abc import Container, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from shoal.client.connection.endpoint import Endpoint, format_sibling_address, parse_endpoint
from shoal.client.errors import CliError
lazy from shoal.client.util.files import open_output_file


class KnownManagers(NamedTuple):
    """Both fields map node IDs to ssh:// addresses."""

    managers: Mapping[str, str] = {}
    logins: Mapping[str, str] = {}
    """Addresses that have worked. Includes workers, which may be promoted."""


def read_managers(path: str, host: str) -> KnownManagers:
    """Read the file of a context whose address is `host`. It is void if that is none of its nodes."""
    with suppress(OSError, ValueError, TypeError, AttributeError), open(path, "rb") as file:
        known = KnownManagers(**json.load(file))
        if host in (*known.logins.values(), *known.managers.values()):
            return known
    return KnownManagers()


def parse_remote_managers(swarm: Any) -> tuple[dict[str, str], set[str]]:
    """Return each manager's host for clients, or "", and the managers' addresses in the WireGuard mesh.

    `swarm` is the `Swarm` section of a manager's `/info`.
    """
    labels = ((swarm.get("Cluster") or {}).get("Spec") or {}).get("Labels") or {}
    has_mesh = labels.get("io.shoal.wireguard") == "true"
    hosts, mesh = {}, set()
    for peer in swarm.get("RemoteManagers") or ():
        host = peer["Addr"].rpartition(":")[0].strip("[]")
        hosts[peer["NodeID"]] = peer.get("ExternalAddr", "" if has_mesh else host)
        if has_mesh and hosts[peer["NodeID"]] != host:  # they also differ behind 1:1 NAT
            mesh.add(host)
    return hosts, mesh


def merge_managers(
    known: KnownManagers,
    endpoint: Endpoint,
    addresses: Mapping[str, str],
    logins: Mapping[str, str],
    mesh: Container[str],
) -> KnownManagers:
    """Replace the managers. `addresses` has their hosts, for those without a login.

    A login through a `mesh` address is dropped, unless the user chose it as the context's own address.
    """

    def is_usable(login: str) -> bool:
        return login == endpoint.address or parse_endpoint(login).host.rpartition("@")[2] not in mesh

    kept = {node: login for node, login in known.logins.items() if login not in logins.values()}
    logins = {node: login for node, login in {**kept, **logins}.items() if is_usable(login)}
    managers = {
        node: logins.get(node) or format_sibling_address(endpoint, address)
        for node, address in addresses.items()
        if address or node in logins
    }
    return KnownManagers(managers, logins)


def record_managers(
    endpoint: Endpoint, swarm: Any, promoted: Mapping[str, str], logins: Mapping[str, str]
) -> None:
    """Update the context from a manager's `/info`, unless it is read-only."""
    known = read_managers(endpoint.managers_file, endpoint.address)
    addresses, mesh = parse_remote_managers(swarm)
    merged = merge_managers(known, endpoint, {**promoted, **addresses}, logins, mesh)
    with suppress(OSError, CliError), open_output_file(endpoint.managers_file) as file:
        file.write(json.dumps(merged._asdict()).encode())
