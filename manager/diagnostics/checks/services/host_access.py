"""Health check for services that still use host access that the cluster now forbids. No I/O."""

from collections.abc import Iterator, Sequence
from itertools import chain

from manager.access.host_access import find_forbidden_access
from manager.diagnostics.problem import MAX_LISTED_NAMES, Problem, Remediation, format_name_list
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion


def check_host_access(snapshot: Snapshot, services: Sequence[Service]) -> Iterator[Problem]:
    """Yield a single problem that covers all services violating the host access policy."""
    violations = {}
    for service in services:
        privileges = find_forbidden_access(snapshot, service.spec, service.extensions)
        if privileges:
            violations[service.id] = privileges
    if not violations:
        return
    names = [snapshot.services[service_id].spec.name for service_id in violations]
    options = list(dict.fromkeys(privilege.description for privilege in chain(*violations.values())))
    verb = "has" if len(names) == 1 else "have"
    yield Problem(
        type_key="host-access",
        kind=Kind.SERVICE,
        ids=tuple(violations),
        title=(
            f"{format_name_list(names, overflow_label='more services')} {verb} host access that the swarm's "
            "policy forbids"
        ),
        reason=f"{format_name_list(options)} can give a container control of the host",
        context="existing tasks keep running, but a removed service cannot be recreated",
        remediation=Remediation(
            code="explain_service",
            text="Allow this host access, or remove it from the service",
            command=Suggestion("service why", *names[:MAX_LISTED_NAMES]),
            details={"services": names[:MAX_LISTED_NAMES]},
        ),
        details={"services": names},
    )
