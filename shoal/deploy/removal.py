"""Removes a stack's objects, with one line of progress each, as `docker stack rm` does."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

from shoal.client.connection.client import Json
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError
from shoal.client.waiting import retry
from stack_specs.names import NAMESPACE_LABEL

STACK_OBJECT_KINDS = ("service", "secret", "config", "network")
"""Object kinds in a stack, in removal order."""


def list_stack_objects(session: ClientContext, path: str, stack: str, **query: object) -> list[Json]:
    """List the services, secrets, configs, networks or tasks labeled with the stack's namespace."""
    return session.client.list(path, {"label": [f"{NAMESPACE_LABEL}={stack}"]}, **query)


def remove_objects(session: ClientContext, kind: str, objects: Sequence[Json]) -> bool:
    """Remove objects, continuing after failures. Return True if all were removed."""
    all_removed = True
    for item in sorted(objects, key=lambda item: _object_name(kind, item)):
        name = _object_name(kind, item)
        session.report_progress(f"Removing {kind} {name}")
        path = f"/{kind}s/{item['Id' if kind == 'network' else 'ID']}"
        try:
            # Docker's client fails here if stopping tasks are still attached to the network.
            retry_while_in_use(partial(session.client.delete, path))
        except CliError as error:
            all_removed = False
            session.warn(f"Failed to remove {kind} {name}: {error.message}")
    return all_removed


def remove_stack(
    session: ClientContext, stack: str, kinds: Sequence[str] = STACK_OBJECT_KINDS
) -> bool | None:
    """Remove the stack's objects of the given kinds.

    Return True on success, False if any removal failed, or None if there was nothing to remove.
    """
    had_file = "service" in kinds and remove_stack_file(session, stack)
    objects = {kind: list_stack_objects(session, f"/{kind}s", stack) for kind in kinds}
    if not any(objects.values()):
        return True if had_file else None
    # Use a list so that one failure does not short-circuit the remaining kinds.
    removed = [remove_objects(session, kind, kind_objects) for kind, kind_objects in objects.items()]
    return all(removed)


def remove_stack_file(session: ClientContext, stack: str) -> bool:
    """Remove the stored stack file, and return True if it existed.

    Call this before removing the stack's objects, so that GitOps cannot deploy a commit in the meantime.
    """
    try:
        session.client.delete(f"/shoal/stacks/{stack}/file")
    except ApiError as error:
        if error.status != 404:
            raise
        return False
    return True


def retry_while_in_use(
    action: Callable[[], object],
    *,
    is_in_use: Callable[[ApiError], bool] = lambda error: error.has_code("in_use", user_kind="task"),
    timeout: float = 30.0,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Retry an action while it fails because tasks still use the object.

    A stack's networks are removed right after its services, whose tasks take a few seconds to stop.
    """
    retry(action, is_in_use, timeout=timeout, clock=clock, sleep=sleep)


def _object_name(kind: str, item: Json) -> str:
    return str(item["Name"] if kind == "network" else item["Spec"]["Name"])
