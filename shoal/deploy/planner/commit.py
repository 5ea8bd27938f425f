"""Turns a planned deployment into the requests of one atomic deploy. Performs no I/O."""

from collections.abc import Iterator, Mapping
from typing import Any

from shoal.client.images import auto_updates
from shoal.deploy.manifest import Manifest
from shoal.deploy.plan import KEEP
from shoal.deploy.planner.plan import PlannedDeployment
from shoal.deploy.planner.prepare import iter_check_requests
from shoal_common.api.stacks.deployments import format_rollback_command


def list_requests(planned: PlannedDeployment, manifest: Manifest) -> list[Mapping[str, Any]]:
    """Return the requests in deployment order, without the secrets and configs known to be unchanged.

    Services are always included. The diff does not cover registry credentials or options in labels, so only
    the leader can tell that an update has no effect, and it then leaves it out of the change set.
    """
    unchanged = {step.id for step in planned.plan.steps if step.action == KEEP}
    requests = iter_check_requests(planned.prepared, planned.existing, prune=manifest.policies.prune)
    return [
        request
        for _, request in requests
        # Without rotation, the data of a secret has not been compared.
        if request["ID"] not in unchanged or not (request["Kind"] == "config" or request.get("Renew"))
    ]


def list_apply_warnings(planned: PlannedDeployment, manifest: Manifest) -> Iterator[str]:
    """Yield a warning for each part of the files that is not applied. The plan shows these as step notes."""
    for step in planned.plan.steps:
        if step.kind == "network" and step.note:
            yield f"network {step.name}: {step.note}"
    rollback = format_rollback_command(manifest.stack, is_project=True) if manifest.file.is_project else ""
    for request in planned.prepared.plan.services:
        if newer := auto_updates.get_auto_updated_image(request, planned.existing.services.get(request.name)):
            yield auto_updates.format_auto_update_warning(request, newer, rollback)
