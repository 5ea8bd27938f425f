"""Reads the deployed state of a stack."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from shoal.client.connection.client import Json, escape_path_segment, get_or_none
from shoal.deploy.planner.api import PlannerApi
from stack_specs.names import NAMESPACE_LABEL


class ExistingStack(NamedTuple):
    """The stack's currently deployed objects, by name."""

    networks: Mapping[str, Json]
    secrets: Mapping[str, Json]
    configs: Mapping[str, Json]
    services: Mapping[str, Json]
    network_names: Mapping[str, str]
    """Names of all swarm networks by ID, because specs reference networks by ID."""
    held_back: Sequence[Json] = ()
    """The secrets and configs that a rollback left at old data, which a deploy brings up to date."""


def fetch_stack(api: PlannerApi, stack: str) -> ExistingStack:
    """Fetch the stack's networks and services.

    Secrets and configs are left empty: they may lack the stack's label, so `prepare` fetches them by name.
    """
    # List all networks, because services can also attach to networks outside the stack.
    networks = api.list("/networks", {"scope": ["swarm"]})
    services = api.list("/services", {"label": [f"{NAMESPACE_LABEL}={stack}"]}, status=True)
    return ExistingStack(
        networks={
            str(network["Name"]): network
            for network in networks
            if (network.get("Labels") or {}).get(NAMESPACE_LABEL) == stack
        },
        secrets={},
        configs={},
        services={str(service["Spec"]["Name"]): service for service in services},
        network_names={str(network["Id"]): str(network["Name"]) for network in networks},
    )


def fetch_stored_file(api: PlannerApi, stack: str) -> Mapping[str, Json]:
    """Fetch the stored stack file with its drift. Empty if there is none, as always with Docker."""
    return get_or_none(api, f"/shoal/stacks/{escape_path_segment(stack)}/file") or {}


def fetch_repository(api: PlannerApi, stack: str) -> Json:
    """Return the status of the stack's Git sync, which is empty if it has none."""
    stacks: Iterable[Json] = get_or_none(api, "/shoal/stacks") or ()
    repositories = (row.get("Repository") or {} for row in stacks if row["Name"] == stack)
    return next(repositories, {})
