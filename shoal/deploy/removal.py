"""Removes a stack's objects, with one line of progress each, as `docker stack rm` does."""

import time
from collections.abc import Callable, Sequence
from functools import partial

from shoal.client.connection.client import Json
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError
from shoal.client.waiting import Waiter, retry
from shoal.deploy.deployed import TERMINAL_STATES, DeployedProject
from shoal.deploy.service_order import plan_stop_order
from shoal_common.text.suggestion import Suggestion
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
    session: ClientContext, stack: str, kinds: Sequence[str] = STACK_OBJECT_KINDS, *, in_order: bool = True
) -> bool | None:
    """Remove the stack's objects of the given kinds. With `in_order`, dependents stop first.

    Return True on success, False if any removal failed, or None if there was nothing to remove.
    """
    had_file = "service" in kinds and remove_stack_file(session, stack)
    objects = {kind: list_stack_objects(session, f"/{kind}s", stack) for kind in kinds}
    if not any(objects.values()):
        return True if had_file else None
    removed = [_remove_in_order(session, stack, objects.pop("service", []))] if in_order else []
    # Use a list so that one failure does not short-circuit the remaining kinds.
    removed += [remove_objects(session, kind, kind_objects) for kind, kind_objects in objects.items()]
    return all(removed)


def _remove_in_order(session: ClientContext, stack: str, services: Sequence[Json]) -> bool:
    """Remove each service once its dependents have stopped. Doesn't wait for the last ones to stop."""
    # Without a project name, services and dependencies keep their full names.
    project = DeployedProject("", {service["Spec"]["Name"]: service for service in services})
    ongoing = (
        f"Stack {stack} was only partly removed. To remove the rest, run `{Suggestion('stack rm', stack)}`"
    )
    all_removed, remaining = True, {service["ID"] for service in services}
    for index, names in enumerate(plan_stop_order(project, project.services)):
        if index:
            _wait_for_tasks(session, stack, ongoing, lambda task: task["ServiceID"] not in remaining)
        batch = [project.services[name] for name in names]
        if remove_objects(session, "service", batch):
            remaining.difference_update(service["ID"] for service in batch)
        else:
            all_removed = False
    return all_removed


def wait_for_stack_removal(session: ClientContext, stack: str) -> None:
    """Wait until the stack's tasks have stopped, which frees their ports and volumes for the next deploy.

    Doesn't wait for tasks on nodes that are down.
    """
    ongoing = (
        f"Stack {stack} was removed, and its tasks are still stopping. To follow them, run "
        f"`{Suggestion('stack ps', stack)}`"
    )
    _wait_for_tasks(session, stack, ongoing, lambda _: True)


def _wait_for_tasks(
    session: ClientContext, stack: str, ongoing: str, is_awaited: Callable[[Json], bool]
) -> None:
    client, filters = session.client, {"label": [f"{NAMESPACE_LABEL}={stack}"]}
    with Waiter(session, ongoing) as waiter:
        while True:
            tasks = waiter.poll(lambda: client.list("/tasks", filters))
            remaining = [
                task for task in tasks if is_awaited(task) and _get_state(task) not in TERMINAL_STATES
            ]
            if not remaining:
                return
            nodes = waiter.poll(lambda: client.list("/nodes"))
            down = {node["ID"] for node in nodes if _get_state(node) == "down"}
            if all(task.get("NodeID") in down for task in remaining):
                return
            waiter.pause()


def _get_state(item: Json) -> str:
    """Return the state of a task or node."""
    return str((item.get("Status") or {}).get("State") or "")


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
