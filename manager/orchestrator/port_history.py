"""The ports that a new task is expected to open, judging by the service's earlier tasks. Pure.

An image may leave a published port unused, so a closed port proves nothing by itself. It does if the task's
predecessors listened on it. Each new task stores that knowledge, which thereby outlives the task history.
"""

from collections.abc import Callable, Hashable, Sequence

from manager.queries.availability.update_order import get_update_config, is_rolling_back
from manager.queries.lifecycle.dependencies import creation_order
from manager.queries.lifecycle.drift import list_equivalent_versions
from manager.store.cohorts import get_cohort_key
from manager.store.snapshot import Snapshot
from manager.web.port_moves import find_task_moves
from shoal_common.api.network.port_mismatch import PortHistory, list_declared_ports, list_open_ports
from shoal_common.api.objects import Service, Task
from shoal_common.api.specs import START_FIRST, replica_count


def build_port_history(snapshot: Snapshot, service: Service) -> PortHistory | None:
    """Return the history for a new task of the service's current template, or None if there is none."""
    tasks = [task for task, _ in snapshot.sample_tasks(service.id)]
    if not (
        any(task.status.open_ports or task.status.internal_ports or task.port_history for task in tasks)
        or (tasks and _list_added_ports(service))
    ):
        return None
    versions = list_equivalent_versions(snapshot, service)
    own = _find_common_ports(snapshot, [task for task in tasks if task.template_version in versions])
    serving_versions = {task.template_version for task in tasks if _is_serving(task)}
    if _has_roles(service):
        served: tuple[int, ...] = ()
    elif (
        not serving_versions
        and own
        and _find_newest(snapshot, tasks, lambda task: task.template_version).template_version in versions
    ):
        served = ()  # a plain restart, which has no traffic to protect
    elif own or is_rolling_back(service):
        served = own  # an earlier version cannot open a port that a later one introduced
    else:
        predecessors = [task for task in tasks if task.template_version in serving_versions] or tasks
        newest = _find_newest(
            snapshot,
            predecessors,
            lambda task: (
                task.template_version,
                task.status.open_ports,
                None if serving_versions else task.port_history,
            ),
        )
        inherited = newest.port_history or PortHistory()
        served = _find_common_ports(snapshot, predecessors) or (() if serving_versions else inherited.served)
        # A published port that was in use remains so after its container port changes.
        moved = find_task_moves(snapshot, service, newest).published.items()
        targets = (port.target_port for port, old in moved if old in served and port.protocol == "tcp")
        served = tuple(sorted({*served, *targets}))
    internal = _find_internal_ports(snapshot, service, tasks, versions)
    return (
        PortHistory(served=served, same_version=own, internal=internal) if served or own or internal else None
    )


def _has_roles(service: Service) -> bool:
    """Return True if a replica's ports can depend on its role and on its peers."""
    return service.extensions.stateful or service.extensions.primary is not None


def _find_internal_ports(
    snapshot: Snapshot, service: Service, tasks: Sequence[Task], versions: Sequence[int]
) -> tuple[int, ...]:
    """Return the internal ports that the serving tasks have in common, if one serves during the wait.

    The only replica of a stop-first service has nothing to protect. Its clients wait for it instead.
    Tasks of the new task's own version know best, so a dropped port delays only the first of them.
    """
    configs = filter(None, (service.spec.update_config, get_update_config(service)))
    is_start_first = any(config.order == START_FIRST for config in configs)
    replicas = len(snapshot.nodes) if service.spec.mode.global_ is not None else replica_count(service.spec)
    if not (is_start_first or replicas > 1) or _has_roles(service):
        return ()
    serving = [task for task in tasks if _is_serving(task)]
    known = [task for task in serving if task.status.internal_ports is not None]
    has_evidence = known or any(
        task.template_version in versions or task.status.open_ports for task in serving
    )
    if serving and not has_evidence:
        return _list_added_ports(service)
    own = [task for task in known if task.template_version in versions]
    ports = [set(task.status.internal_ports) for task in own or known if task.status.internal_ports]
    return tuple(sorted(set.intersection(*ports))) if ports else ()


def _list_added_ports(service: Service) -> tuple[int, ...]:
    """Return the ports that this release first declares. The old tasks may have them open, unobserved."""
    earlier = list_declared_ports((service.previous_spec or service.spec).labels)
    return list_open_ports({*list_declared_ports(service.spec.labels)}.difference(earlier), ())


def _is_serving(task: Task) -> bool:
    return task.is_desired and task.is_ready


def _find_common_ports(snapshot: Snapshot, tasks: Sequence[Task]) -> tuple[int, ...]:
    """Return the ports that all serving tasks have open, or else those of the last task that had any."""
    listeners = [task for task in tasks if task.status.open_ports]
    if serving := [set(task.status.open_ports) for task in listeners if _is_serving(task)]:
        return tuple(sorted(set.intersection(*serving)))
    if not listeners:
        return ()
    return _find_newest(snapshot, listeners, lambda task: task.status.open_ports).status.open_ports


def _find_newest(snapshot: Snapshot, samples: Sequence[Task], fact: Callable[[Task], Hashable]) -> Task:
    """Return the newest task in the samples' cohorts, or another one that agrees with it on `fact`."""
    samples = [task for task in samples if task.is_desired] or samples  # see `creation_order`
    if len(set(map(fact, samples))) == 1:
        return samples[0]
    keys = set(map(get_cohort_key, samples))
    tasks = snapshot.select_tasks(samples[0].service_id, lambda task: get_cohort_key(task) in keys)
    return max(tasks, key=creation_order)
