"""Health check for stored variables that a running project does not have yet. No I/O."""

from collections.abc import Iterator, Sequence

from manager.access.teams.variables import get_environment
from manager.controlapi.stacks.variable_rollouts import find_held_service, find_obstacle, suggest_deployment
from manager.controlapi.stacks.variable_states import Update, has_values, list_rolled_back_keys, list_updates
from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.store.snapshot import Snapshot
from shoal_common.api.stacks.variables import is_file_key
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion


def check_variables(snapshot: Snapshot, full_snapshot: Snapshot) -> Iterator[Problem]:
    """A value that is being rolled out is left to the checks of the deployment."""
    for name, stack in sorted(snapshot.stacks.items()):
        if not (stack.spec.is_project and has_values(full_snapshot, name)):
            continue
        if updates := list_updates(full_snapshot, name):
            keys = set[str]().union(*(update.keys for update in updates))
            yield Problem(
                type_key="variables-waiting",
                kind=Kind.STACK,
                ids=(name,),
                title=f"{name} has changed variables that are waiting for a deployment",
                reason=f"not deployed to all services: {format_name_list(sorted(keys))}",
                remediation=_suggest_remedy(full_snapshot, name, updates, keys),
                is_note=True,
            )


def _suggest_remedy(snapshot: Snapshot, name: str, updates: Sequence[Update], keys: set[str]) -> Remediation:
    text, command = "Give them to the services", Suggestion("project env apply", project=name)
    if undone := list_rolled_back_keys(snapshot, get_environment(snapshot, name), keys):
        text = f"The stored value of {format_name_list(undone)} was rolled back. Store one that works"
        command = Suggestion("project env set", undone[0], project=name)
        if is_file_key(undone[0]):
            command = Suggestion("project env import --as", undone[0], "FILE", project=name)
    elif find_obstacle(snapshot, name, updates):
        text, command = "Deploy the project", suggest_deployment(snapshot, name)
        if held := find_held_service(snapshot, name):
            text = f"End the hold of {held.spec.name} first. To see why it failed"
            command = Suggestion("service why", held.spec.name)
    return Remediation(code="deploy_variables", text=text, command=command, details={"stack": name})
