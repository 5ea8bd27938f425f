"""Health check for stored variables that a running project does not have yet. No I/O."""

from collections.abc import Iterator

from manager.access.teams.variables import get_environment
from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.store.snapshot import Snapshot
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion


def check_variables(snapshot: Snapshot, full_snapshot: Snapshot) -> Iterator[Problem]:
    for name, stack in sorted(snapshot.stacks.items()):
        keys = get_environment(full_snapshot, name).list_differences(stack.spec.stored_digests)
        if keys and stack.spec.is_project:
            command = Suggestion("stack sync", name) if stack.gitops else Suggestion("up -d", project=name)
            yield Problem(
                type_key="variables-waiting",
                kind=Kind.STACK,
                ids=(name,),
                title=f"{name} has changed variables that are waiting for a deployment",
                reason=f"not deployed to all services: {format_name_list(keys)}",
                remediation=Remediation(
                    code="deploy_variables",
                    text="Deploy the project",
                    command=command,
                    details={"stack": name},
                ),
                is_note=True,
            )
