"""The registry of the steps that scripts consist of, and the lookup of the names in their arguments.

A step is an async function of the world. The names of its other parameters select how `script.Generator`
draws their values. A step whose target does not exist does nothing, so any subset of a script is valid.
"""

from collections.abc import Callable
from inspect import signature
from typing import NamedTuple

from shoal_common.api.errors import NotFound
from shoal_common.api.states import Kind


class StepType(NamedTuple):
    run: Callable
    parameters: tuple[str, ...]
    commands: tuple[type, ...]
    """The control API commands that it sends."""
    weight: float
    """0 if only a theme with its own generator uses the step."""


STEP_TYPES = {}


def step(*commands, weight=1.0):
    def register(run):
        STEP_TYPES[run.__name__] = StepType(run, tuple(signature(run).parameters)[1:], commands, weight)
        return run

    return register


def find(snapshot, kind, name):
    found = snapshot.volumes.get(name) if kind is Kind.VOLUME else snapshot.get_by_name(kind, name)
    if found is None:
        raise NotFound(f"no {kind} is named {name}")
    return found


def find_host(world, reference):
    """Resolve `h2`, `leader`, `primary of VOLUME`, `replica of VOLUME`, `target of VOLUME` or `host of SERVICE`.

    A target is a worker to which a user would move the volume, if possible one that has no copy of it.
    """
    host = None
    match reference.split(" of "):
        case ["leader"]:
            host = world.leader
        case ["primary", name]:
            host = world.find_host(find(world.snapshot, Kind.VOLUME, name).primary_node)
        case ["replica", name]:
            replica = find(world.snapshot, Kind.VOLUME, name).replica
            host = replica and world.find_host(replica.node_id)
        case ["target", name]:
            primary = find(world.snapshot, Kind.VOLUME, name).primary_node
            others = [other for other in world.hosts if other.id != primary and not other.manager]
            host = min(others, key=lambda other: other.volumes.exists(name), default=None)
        case ["host", name]:
            host = next(
                (container.host for container in world.running if container.service_name == name), None
            )
        case [name]:
            host = next((host for host in world.hosts if f"h{host.number}" == name), None)
    if host is None:
        raise NotFound(f"no host is the {reference}")
    return host
