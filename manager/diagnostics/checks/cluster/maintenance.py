"""Health checks for the effects of host updates, and for a reboot or upgrade that has not ended. No I/O."""

from collections.abc import Iterator

from manager.data.volumes import format_node_name
from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.maintenance.reboot import find_reboot_obstacle
from manager.queries.nodes.maintenance import get_maintenance, is_rebooting
from manager.store.snapshot import Snapshot
from shoal_common.api.operations.maintenance import Maintenance, MaintenanceState
from shoal_common.api.operations.upgrades import REINSTALL_ADVICE
from shoal_common.api.states import Kind, NodeState
from shoal_common.text.suggestion import Suggestion


def check_maintenance(snapshot: Snapshot) -> Iterator[Problem]:
    operation = get_maintenance(snapshot)
    if operation is not None:
        yield _describe_operation(snapshot, operation)
    yield from _check_installations(snapshot)
    nodes = [
        node
        for node in sorted(snapshot.nodes.values(), key=lambda node: node.called)
        if node.description.reboot_required
        and node.status.state is NodeState.READY
        and (operation is None or node.id not in operation.pending)
    ]
    if not nodes:
        return
    names = [node.called for node in nodes]
    blocked = next((node for node in nodes if find_reboot_obstacle(snapshot, node)), None)
    remediation = Remediation(
        code="reboot_nodes", text="Reboot one node at a time", command=Suggestion("node reboot --required")
    )
    yield Problem(
        type_key="reboot-required",
        kind=Kind.NODE,
        ids=tuple(node.id for node in nodes),
        title=f"{format_name_list(names)} {'needs' if len(nodes) == 1 else 'need'} a reboot",
        reason="an installed update takes effect only after a reboot",
        context=""
        if blocked is None
        else f"Shoal cannot reboot {blocked.called}: {find_reboot_obstacle(snapshot, blocked)}",
        remediation=remediation if operation is None and blocked is None else None,
        is_note=True,
        details={"nodes": names},
    )


def _check_installations(snapshot: Snapshot) -> Iterator[Problem]:
    broken, outdated = dict[str, str](), dict[str, str]()
    for node in snapshot.nodes.values():
        installation = node.description.installation
        if installation.is_broken and not node.has_left:
            broken[node.id] = node.called
        elif installation.needs_restart and node.status.state is NodeState.READY:
            outdated[node.id] = node.called
    if names := sorted(broken.values()):
        yield Problem(
            type_key="installation-broken",
            kind=Kind.NODE,
            ids=tuple(sorted(broken)),
            title=f"The daemon cannot start again on {format_name_list(names)}",
            reason="Shoal is not installed for the host's current Python, as after a release upgrade",
            remediation=Remediation(code="reinstall_node", text=REINSTALL_ADVICE),
            details={"nodes": names},
        )
    if names := sorted(outdated.values()):
        yield Problem(
            type_key="restart-required",
            kind=Kind.NODE,
            ids=tuple(sorted(outdated)),
            title=f"The daemon needs a restart on {format_name_list(names)}",
            reason="it still uses libraries that an update has replaced",
            remediation=Remediation(
                code="restart_daemon",
                text="Restart one daemon at a time, and unlock it if necessary. Containers keep running",
                command="systemctl restart shoald",
            ),
            is_note=True,
            details={"nodes": names},
        )


def _describe_operation(snapshot: Snapshot, operation: Maintenance) -> Problem:
    node_id = operation.node_id or operation.pending[0]
    name = format_node_name(snapshot, node_id)
    context = f"{len(operation.done)} of {len(operation.done) + len(operation.pending)} nodes are done"
    if operation.state is MaintenanceState.RUNNING:
        return Problem(
            type_key="reboot-running" if operation.upgrade is None else "upgrade-running",
            kind=Kind.NODE,
            ids=(node_id,),
            title=f"Node {name} is being {'rebooted' if operation.upgrade is None else 'upgraded'}",
            reason=operation.message,
            context=context,
            is_note=True,
            details={"node": name},
        )
    if operation.upgrade is not None:
        build_id = operation.upgrade.package.build_id
        return Problem(
            type_key="upgrade-halted",
            kind=Kind.NODE,
            ids=(node_id,),
            title=f"The upgrade halted at node {name}",
            reason=operation.message,
            context=f"{context}; to give up, run `{Suggestion('cluster upgrade --cancel')}`",
            remediation=Remediation(
                code="resume_upgrade",
                text=f"Remove the cause, then continue from a client of build {build_id}",
                command=Suggestion("cluster upgrade"),
            ),
            details={"node": name},
        )
    text, cancel = "Remove the cause, then continue", "to give up"
    if is_rebooting(snapshot, node_id):
        text = f"Check the console of {name}, and continue once it is back"
        cancel = "its volumes do not fail over meanwhile; to give up and allow that"
    return Problem(
        type_key="reboot-halted",
        kind=Kind.NODE,
        ids=(node_id,),
        title=f"The reboot halted at node {name}",
        reason=operation.message,
        context=f"{context}; {cancel}, run `{Suggestion('node reboot --cancel')}`",
        remediation=Remediation(code="resume_reboot", text=text, command=Suggestion("node reboot --resume")),
        details={"node": name},
    )
