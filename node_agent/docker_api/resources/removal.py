"""Object removal by name or ID in a single round trip to the leader.

A linearizable read would cost a second round trip, and the local snapshot is almost always recent enough to
resolve the reference. If the leader returns NotFound, the reference is resolved again after a fresh read.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.requests import objects_by_id, resolve_object
from shoal_common.api.commands import Command, RemoveConfig, RemoveSecret, RemoveService
from shoal_common.api.errors import NotFound
from shoal_common.api.ids import Id
from shoal_common.api.states import Kind

_COMMANDS: dict[Kind, Callable[..., Command]] = {
    Kind.SERVICE: RemoveService,
    Kind.SECRET: RemoveSecret,
    Kind.CONFIG: RemoveConfig,
}


async def remove_object(swarm: Swarm, kind: Kind, reference: str, **options: object) -> tuple[str, ...]:
    """Remove an object and return the warnings. Raises NotFound or the leader's error."""
    make_command = partial(_COMMANDS[kind], request_id=swarm.generate_id(), **options)
    object_id = _find_local_id(swarm, kind, reference)
    if object_id is not None:
        # Another client may have removed the object and reused its name.
        with suppress(NotFound):
            return (await swarm.execute(make_command(id=object_id))).warnings
    target = resolve_object(await swarm.read(), kind, reference)
    return (await swarm.execute(make_command(id=target.id))).warnings


def _find_local_id(swarm: Swarm, kind: Kind, reference: str) -> Id | None:
    """Resolve a full ID or name in the local snapshot.

    ID prefixes return None: they may have become ambiguous, so they need a fresh read.
    """
    snapshot = swarm.local_snapshot()
    if snapshot is None:
        return None
    if reference in objects_by_id(snapshot, kind):
        return reference
    match = snapshot.get_by_name(kind, reference)
    return None if match is None else match.id
