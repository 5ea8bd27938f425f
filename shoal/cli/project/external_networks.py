"""Ensure that a project's external networks are available swarm-wide.

Users typically run `docker network create proxy`, often for Traefik. That creates a bridge network, which
only connects containers on one host.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from shoal.cli.prompts import confirm_destructive_action
from shoal.cli.session import Session
from shoal.client.connection.client import encode_filters, get_or_none
from shoal.client.errors import CliError
from shoal_common.text.escape import escape_control_chars
from stack_specs.compose.model import Network
from stack_specs.compose.project import Project
from stack_specs.compose.swarm.resources import external_networks


def ensure_external_networks(session: Session, names: Iterable[str], *, assume_yes: bool) -> None:
    """Create missing networks and replace unused bridge networks with overlays.

    Prompts for confirmation unless `assume_yes` is set. Raises CliError if a network cannot be provided.
    """
    for name in names:
        network = get_or_none(session.client, f"/networks/{name}")
        if network is not None and network["Scope"] == "swarm":
            continue
        display_name = escape_control_chars(name)
        # Confirm first, so that a typo does not create a new network.
        problem = f"External network {display_name} does not exist"
        fix = "create it as an overlay network"
        if network is not None:
            _check_network_unused(session, name)
            problem = f"External network {display_name} is local to this node and unused"
            fix = "replace it with an overlay network"
        if not assume_yes:
            confirm_destructive_action(
                session, problem, f"{fix.capitalize()}?", non_interactive_hint=f"use --yes to {fix}"
            )
        if network is not None:
            session.client.delete(f"/networks/{network['Id']}")
        # Attachable, so that `shoal run --network` keeps working.
        session.client.post("/networks/create", {"Name": name, "Driver": "overlay", "Attachable": True})
        session.print_line(f"Network {display_name}  Created")


def preview_external_networks(session: Session, project: Project) -> Project:
    """For a dry run, return the project with networks of its own in place of those that `up` would create."""
    networks = dict(project.model.networks)
    for name in external_networks(project.model):
        existing = get_or_none(session.client, f"/networks/{name}")
        if existing is not None and existing["Scope"] == "swarm":
            continue
        if existing is not None:
            _check_network_unused(session, name)
        session.report_progress(
            f"Would offer to create external network {escape_control_chars(name)} as an overlay"
        )
        # The local network still holds the name.
        stand_in = Network(name=name if existing is None else f"{project.model.name}_{name}")
        networks |= {key: stand_in for key, network in networks.items() if network.name == name}
    return replace(project, model=replace(project.model, networks=networks))


def _check_network_unused(session: Session, name: str) -> None:
    """Raise CliError if any container, running or stopped, uses the network."""
    query = {"all": True, **encode_filters({"network": [name]})}
    containers = session.client.get("/containers/json", query)
    if not containers:
        return
    names = ", ".join(
        escape_control_chars(container["Names"][0].removeprefix("/")) for container in containers
    )
    raise CliError(
        f"cannot replace local network {escape_control_chars(name)} with an overlay network: it is in use "
        f"by {names}. Remove those containers first, or use a different network name in the Compose file"
    )
