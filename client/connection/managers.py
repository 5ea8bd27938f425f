"""The SSH addresses of a cluster's managers, stored beside a context so that commands can fail over."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from client.connection.endpoint import Endpoint, format_sibling_address
from client.errors import CliError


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


def merge_managers(
    known: KnownManagers, endpoint: Endpoint, addresses: Mapping[str, str], logins: Mapping[str, str]
) -> KnownManagers:
    """Replace the managers. `addresses` has their IP addresses in the cluster, for those without a login."""
    kept = {node: login for node, login in known.logins.items() if login not in logins.values()}
    logins = {**kept, **logins}
    managers = {
        node: logins.get(node) or format_sibling_address(endpoint, address)
        for node, address in addresses.items()
        if address or node in logins
    }
    return KnownManagers(managers, logins)


def record_managers(endpoint: Endpoint, addresses: Mapping[str, str], logins: Mapping[str, str]) -> None:
    """Update the context with `merge_managers`, unless it is read-only."""
    from client.util.files import open_output_file  # noqa: PLC0415 - lazy import for startup time

    known = read_managers(endpoint.managers_file, endpoint.address)
    merged = merge_managers(known, endpoint, addresses, logins)
    with suppress(OSError, CliError), open_output_file(endpoint.managers_file) as file:
        file.write(json.dumps(merged._asdict()).encode())
