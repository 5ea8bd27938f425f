"""Detects tasks that may never become healthy because they look for each other by service name. Pure.

As in Swarm, a service's name and `tasks.NAME` lead only to ready tasks. Including the others would send them
traffic, so Shoal explains the deadlock instead. Hostnames resolve early, and are the way out.

The evidence is a cycle of names in commands, variables, checks, check output and configs. A name can also be
in an image, which the managers cannot read.
"""

import re

from manager.queries.nodes.messages import Message
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.stateful import base_hostname
from shoal_common.api.specs import STACK_LABEL, Mode, service_mode
from shoal_common.api.states import Kind, TaskState
from shoal_common.text.humanize import join_names

_NAME = re.compile(r"[a-z0-9_][a-z0-9_.-]*")
_MAX_CONFIG_BYTES = 16_384
"""Limits the search, because waiting clients repeat it."""


def explain_discovery_deadlock(snapshot: Snapshot, service: Service, *, guess: bool = False) -> str:
    """Return the explanation and the way out, or "" if nothing points to a deadlock.

    With `guess`, it is enough that several tasks on a network are failing their check.
    """
    if not _is_stuck(snapshot, service):
        return ""
    names = _find_cycle(snapshot, service)
    is_guess = guess and sum(task.is_desired for task in snapshot.tasks_of(service.id).values()) > 1
    if not names and not (is_guess and any(map(_has_failed_check, _list_current_tasks(snapshot, service)))):
        return ""
    base = base_hostname(service.spec.name, service.spec.labels).replace("_", "-")
    fix = f'set `hostname: "{base}-{{{{.Task.Slot}}}}"`, and use {base}-1 and so on instead'
    if service.extensions.stateful:
        fix = f"use {base}-1 and so on instead"
    elif service_mode(service.spec) is Mode.GLOBAL:
        fix = f'set `hostname: "{base}-{{{{.Node.Hostname}}}}"`, and use {base}-NODE instead'
    cause = (
        f"the tasks may be waiting for each other through {join_names(names)}"
        if names
        else "the tasks may be waiting for each other, if their check needs its peers"
    )
    return (
        f"{cause}: service names and tasks.NAME leave out tasks that are not healthy yet. "
        f"Hostnames include them, so {fix}{', and do the same for the other services' * (len(names) > 1)}"
    )


def has_unhealthy_task(snapshot: Snapshot, service: Service) -> bool:
    """Return True if a task of the current version has used up its health check's retries."""
    return any(Message.UNHEALTHY.match(task.status.err) for task in _list_current_tasks(snapshot, service))


def _list_current_tasks(snapshot: Snapshot, service: Service) -> list[Task]:
    tasks = snapshot.tasks_of(service.id).values()
    return [task for task in tasks if task.template_version == service.template_version]


def _has_failed_check(task: Task) -> bool:
    is_unready = task.state is TaskState.RUNNING and not task.is_ready and task.status.port_mismatch is None
    return is_unready or bool(Message.UNHEALTHY.match(task.status.err))


def _is_stuck(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the service's names lead to no task, because none has passed its check."""
    tasks = snapshot.tasks_of(service.id).values()
    is_listed = any(task.is_desired and (task.is_ready or task.is_on_standby) for task in tasks)
    if is_listed or not service.spec.task_template.networks:
        return False
    stack = snapshot.stacks.get(service.spec.labels.get(STACK_LABEL, ""))
    if stack is not None and stack.spec.is_project and service.extensions.readiness is None:
        return False  # the names fall back to the started tasks
    health = service.spec.task_template.container.healthcheck
    return any(
        _has_failed_check(task) or (task.state is TaskState.STARTING and health is not None)
        for task in _list_current_tasks(snapshot, service)
    )


def _find_cycle(snapshot: Snapshot, start: Service) -> list[str]:
    """Return names that lead from the service through stuck services back to it, or an empty list."""
    queue, seen = [(start, list[str]())], {start.id}
    for service, path in queue:
        for name, peer in _find_peers(snapshot, service).items():
            if peer.id == start.id:
                return [*path, name]
            if peer.id not in seen and _is_stuck(snapshot, peer):
                seen.add(peer.id)
                queue.append((peer, [*path, name]))
    return []


def _find_peers(snapshot: Snapshot, service: Service) -> dict[str, Service]:
    """Return the services of the same stack that the service seems to connect to, by the name it uses."""
    container, readiness = service.spec.task_template.container, service.extensions.readiness
    checks = " ".join(word for check in (container.healthcheck, readiness) if check for word in check.test)
    configs = filter(None, (snapshot.configs.get(reference.config_id) for reference in container.configs))
    texts = (
        checks,
        *container.command,
        *container.args,
        *container.env,
        *{task.status.err for task in _list_current_tasks(snapshot, service)},
        *(config.spec.data[:_MAX_CONFIG_BYTES].decode(errors="replace") for config in configs),
    )
    stack, peers = service.spec.labels.get(STACK_LABEL, ""), {}
    for name in sorted({word.rstrip(".") for word in _NAME.findall(" ".join(texts).lower())}):
        short = name.removeprefix("tasks.")
        peer = snapshot.get_by_name(Kind.SERVICE, f"{stack}_{short}" if stack else short)
        peer = peer or snapshot.get_by_name(Kind.SERVICE, short)
        if not isinstance(peer, Service) or peer.spec.labels.get(STACK_LABEL, "") != stack:
            continue
        # A service's own name is often that of its program, user or database too.
        is_address = name != short or re.search(rf"//{re.escape(name)}\b|\b{re.escape(name)}:\d", checks)
        if peer.id != service.id or is_address:
            peers[name] = peer
    return peers
