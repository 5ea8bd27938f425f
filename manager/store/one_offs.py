"""Lookups from a one-off job to what it was made for. Pure.

`service run` copies a service into a job, and `exec --image` adds a job to one task. The client names both in
labels, which anyone who deploys a service can set.
"""

from collections.abc import Mapping

from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.services.replicas import RUN_OF, RUN_SOURCE, format_one_off_prefix
from shoal_common.api.specs import STACK_LABEL


def find_run_source(snapshot: Snapshot, name: str, labels: Mapping[str, str]) -> Service | None:
    """Return the service that `service run` has copied into the named job.

    The name and the stack label decide which team owns a service, so both must match the source's.
    """
    source = snapshot.services.get(labels.get(RUN_SOURCE, "")) if RUN_OF in labels else None
    if source is None or RUN_OF in source.spec.labels:
        return None
    is_same_stack = source.spec.labels.get(STACK_LABEL) == labels.get(STACK_LABEL)
    return source if is_same_stack and name.startswith(format_one_off_prefix(source.spec.name)) else None
