"""Bugs to inject into the product, to show that the invariants detect them.

A mutant replaces source text in functions. `inject` fails if the text is gone; update the mutant then.
"""

import inspect
import textwrap
from contextlib import ExitStack, contextmanager
from pkgutil import resolve_name
from typing import NamedTuple


class Mutant(NamedTuple):
    function: str
    old: str
    new: str
    invariants: str
    """The invariants that can detect it, separated by spaces."""
    needs: str
    """Patterns that a script must contain to have a chance. Skipping the others only saves time."""
    more_edits: tuple[tuple[str, str, str], ...] = ()
    """The function, old text and new text of each further change."""


_CONSENSUS = "linearizability identical-replicas exactly-once Broken"
_PLAN_FAILOVER = "manager.volumes.replication.failover:plan_failover"
_GET_EVIDENCE = "evidence = get_outage_evidence(snapshot, node)"
_INHERIT_OPTIONS = "manager.orchestrator.updates.pre_start:_inherit_extensions"
_FIND_VOLUME_USERS = "manager.controlapi.storage.volume_replicas:find_services_using_volume"
MUTANTS = {
    # Replicas that stay with their data.
    "application-fails-over-empty": Mutant(
        "manager.data.mounts:has_replicas",
        "return is_replicated",
        "return False and is_replicated",
        "latest-copy",
        "files-volume",
    ),
    "replica-leaves-its-copy": Mutant(
        "manager.data.pins:find_own_copy",
        "if node_id :=",
        "if node_id := '' and",
        "latest-copy",
        "database",
    ),
    "source-is-not-fenced": Mutant(
        "manager.data.copies:find_fenced_nodes",
        "if volume.is_blocked",
        "if False and volume.is_blocked",
        "durability",
        "move_volume scale",
        (("manager.data.pins:_may_open_primary_copy", "if node is None", "if True or node is None"),),
    ),
    # Reserves.
    "exited-reserve-restarts": Mutant(
        "manager.queries.availability.reserves:has_exited",
        "return bool(",
        "return False and bool(",
        "reserve",
        "fail_dependency",
    ),
    "reserve-replaced-outside-hold": Mutant(
        "manager.orchestrator.updates.reserves:_reconcile",
        "is_way_back and get_hold(service)",
        "is_way_back",
        "reserve",
        "failure-action",
    ),
    # Drains.
    "preview-ignores-stops": Mutant(
        "manager.diagnostics.drain:preview_drain",
        "course.least[service.id]",
        "999",
        "drain-preview",
        "create_service",
    ),
    # Consensus and the store.
    "acknowledge-before-sync": Mutant(
        "manager.raft.writer:LoopWriter.persist",
        "self._put(",
        "self._events.on_written([write]); write = __import__('msgspec').structs.replace(write, release=()); self._put(",
        _CONSENSUS,
        "write_configs reboot",
    ),
    "acknowledge-before-apply": Mutant(
        "manager.raft.proposals:Proposals.on_proposed",
        "self._in_log[index] = (proposed.term, size, waiter)",
        "waiter.done() or waiter.set_result(__import__('manager.raft.proposer').raft.proposer.ApplyResult(index, None))",
        f"{_CONSENSUS} convergence",
        "write_configs",
    ),
    "lead-without-quorum": Mutant(
        "manager.raft.core.replication:has_active_quorum",
        "return ",
        "return True or ",
        "bounded-leadership",
        "partition leader",
    ),
    "control-after-term": Mutant(
        "manager.manager:Manager._wait_leadership_lost",
        "    return\n",
        "    pass\n",
        "bounded-leadership no-traceback",
        "leader",
    ),
    "repeat-requests": Mutant(
        "manager.controlapi.control:admit",
        "if previous_id is not None",
        "if False",
        _CONSENSUS,
        "write_configs",
    ),
    "snapshot-without-configs": Mutant(
        "manager.store.frames:_iter_objects", "snapshot.configs,", "", _CONSENSUS, "write_configs"
    ),
    # Nodes.
    "down-when-silent": Mutant(
        "manager.dispatcher.dispatcher:LeaderDispatcher._mark_expired_nodes",
        "get_down_after(snapshot)",
        "0",
        "no-needless-restart",
        "only_blips",
    ),
    "orchestrator-ignores-nodes": Mutant(
        "manager.orchestrator.plan:find_affected_keys",
        "(*changes.nodes, *isolated)",
        "isolated",
        "no-missed-work",
        "set_availability",
    ),
    # Deployments.
    "restart-without-record": Mutant(
        "manager.controlapi.deployment_actions:AdmittedActions.restart",
        "Put(object=status,",
        "Put(object=replace(status, pending_restarts=snapshot.deployments[status.id].pending_restarts),",
        "atomic-deployment",
        "deploy",
    ),
    # Stateful services.
    "ignore-budget": Mutant(
        "manager.queries.availability.disruption:decide_disruption",
        "if not disrupted:",
        "if True:",
        "disruption-budget",
        "max-unavailable",
    ),
    "budget-ignores-down-replicas": Mutant(
        "manager.queries.availability.disruption:decide_disruption",
        "dict(state.unavailable)",
        "{}",
        "disruption-budget",
        "max-unavailable partition",
    ),
    "replace-lost-replica": Mutant(
        "manager.queries.availability.identity:holds_identity",
        "task.node_id not in snapshot.nodes",
        "(task.node_id not in snapshot.nodes or is_on_down_node(snapshot, task))",
        "unique-identity",
        "stateful partition",
    ),
    # The store looks right in this case, and only the real containers show the second task.
    "presume-replica-stopped": Mutant(
        "manager.orchestrator.moves.lost_replicas:plan",
        "task.desired_state <= TaskState.READY",
        "True",
        "unique-identity",
        "stateful partition",
    ),
    # Volumes.
    "move-without-flush": Mutant(
        "worker.volumes.handler:VolumeRequestHandler._flush",
        "await self._copier.flush(directory)",
        "pass",
        "durability current-volume",
        "move_volume reboot",
    ),
    # Reverted fixes of bugs that were found on real clusters.
    "restore-trusts-silence": Mutant(
        "manager.volumes.backups.restores:_check_tasks_can_stop",
        "and not was_warned",
        "and False",
        "single-writer",
        "restore_volume partition",
    ),
    "restore-ignores-deadline": Mutant(
        "manager.volumes.backups.restores:_wait_for_deadlines",
        "< writers.delay",
        "< 0",
        "single-writer",
        "restore_volume on-disconnect",
    ),
    "new-leader-trusts-spec": Mutant(
        "manager.volumes.replication.controller:ReplicationController._plan_failover",
        "    observed = ",
        """    from msgspec.structs import replace
    from manager.controlapi.storage.volume_replicas import find_unfenced_service
    seen = vars(self).setdefault("_first_seen", {}).setdefault(self._outages[primary], snapshot)
    unfenced = {item.id: name for item in seen.volumes.values() if (name := find_unfenced_service(seen, item))}
    node = snapshot.nodes[primary]
    evidence = replace(failover.get_outage_evidence(snapshot, node), unfenced=unfenced)
    return failover.plan_failover(
        snapshot,
        replace(node, status=replace(node.status, outage=evidence)),
        outage_duration=int((now - self._outages[primary].monotonic) * SECOND),
        wall_time=self._clock.wall(),
    )
    observed = """,
        "single-writer",
        "failover|replicate_volume",
        (
            (_PLAN_FAILOVER, _GET_EVIDENCE, "evidence = node.status.outage"),
            ("manager.diagnostics.checks.storage.failover:check_failover", "elif ", "if "),
        ),
    ),
    "lease-not-enforced": Mutant(
        "worker.tasks.fencing:Fencing._sync_watchdog",
        "self._watchdog.enforce(self._leases)",
        "True",
        "single-writer unique-identity",
        "hang_engine|kill_engine|_daemon",
    ),
    "hook-without-sticky-paths": Mutant(
        _INHERIT_OPTIONS,
        "in NOT_INHERITED}",
        "in set(options.__struct_fields__) - {'devices', 'device_requests', 'run', 'image_from'}}",
        "current-volume single-writer accepted-remedy",
        "pre-start sticky-paths",
    ),
    "finished-hook-blocks-failover": Mutant(
        _FIND_VOLUME_USERS,
        "(is_one_off_job or not task.is_desired)",
        "not task.is_desired",
        "timely-failover accepted-remedy",
        "failover|replicate_volume pre-start",
        (
            (_FIND_VOLUME_USERS, " if service.hook_run is None else service.hook_run.service_id", ""),
            (_INHERIT_OPTIONS, "in NOT_INHERITED}", "in (*NOT_INHERITED, 'on_disconnect')}"),
            (
                "manager.volumes.replication.failover:find_failover_blocker",
                "        if member.id in evidence.unfenced:",
                """        from manager.controlapi.storage.volume_replicas import find_unfenced_service
        if name := find_unfenced_service(snapshot, member):
            return FailoverBlocker(BlockerCause.UNFENCED, member, name)
        if member.id in evidence.unfenced:""",
            ),
        ),
    ),
    "new-leader-restarts-outage": Mutant(
        _PLAN_FAILOVER,
        _GET_EVIDENCE,
        "evidence = replace(get_outage_evidence(snapshot, node), at=wall_time - outage_duration)",
        "timely-failover",
        r"\d{3}\schange_leader",
    ),
    "move-blocks-failover": Mutant(
        _PLAN_FAILOVER,
        "return moves.abort_move(moves.get_job_volumes(snapshot, member.move.id), reason, at=wall_time)",
        "return ()",
        "timely-failover",
        "failover|replicate_volume move|reboot_nodes|follow_remedy",
    ),
    "empty-log-path-blocks-removal": Mutant(
        "worker.engines.docker.engine:DockerEngine.tail_logs",
        " and path.name",
        "",
        "no-traceback no-leak",
        "configure_cluster",
        (
            (
                "worker.tasks.runner:TaskRunner._execute_shutdown_action",
                'with self._best_effort("retain the log"):',
                "if True:",
            ),
        ),
    ),
    "start-without-runtime-files": Mutant(
        "worker.tasks.runner:TaskRunner._start",
        "if not self._is_just_created:",
        "if False:",
        "task-lifecycle",
        "reboot|shut_down|truncate_journal",
    ),
}


def mutate_sources(name):
    """Return the changed source of each function that the mutant affects."""
    mutant, sources = MUTANTS[name], {}
    for path, old, new in ((mutant.function, mutant.old, mutant.new), *mutant.more_edits):
        function = resolve_name(path)
        source = sources.get(function) or textwrap.dedent(inspect.getsource(function))
        assert old in source, f"mutant {name} is outdated: {path} does not contain {old!r}"
        sources[function] = source.replace(old, new, 1)
    return sources


@contextmanager
def inject(name):
    with ExitStack() as cleanup:
        for function, source in mutate_sources(name).items():
            cleanup.callback(setattr, function, "__code__", function.__code__)
            module = compile(source, f"<mutant {name}>", "exec")
            [function.__code__] = [
                item for item in module.co_consts if getattr(item, "co_name", "") == function.__name__
            ]
        yield
