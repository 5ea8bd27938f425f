"""Health check for image updates that await approval and for failing registry polls. No I/O."""

from collections.abc import Iterator, Sequence

from manager.diagnostics.checks.services.registry_login import suggest_ecr_login
from manager.diagnostics.problem import Problem, Remediation
from manager.image_updates.reasons import describe_newer_image, format_update_command
from shoal_common.api.images.image_updates import try_parse_update_policy
from shoal_common.api.objects import Service
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion

REGISTRY_FAILURE_GRACE_PERIOD = 26 * 3600 * SECOND
"""Nanoseconds after which a failing registry poll is escalated from a note to a problem. Covers two daily
polls.
"""


def check_image_updates(services: Sequence[Service], now: int) -> Iterator[Problem]:
    for service in services:
        update_state, policy = service.image_updates, try_parse_update_policy(service.extensions.auto_update)
        if update_state is None or policy is None:
            continue
        name = service.spec.name
        if update_state.check_error:
            yield Problem(
                type_key="versions-unknown",
                kind=Kind.SERVICE,
                ids=(service.id,),
                title=f"Image update checks are failing for {name}",
                reason=update_state.check_error,
                context="retrying automatically",
                remediation=suggest_ecr_login(service, update_state.check_error)
                or Remediation(
                    code="update_registry_auth",
                    text="If the registry requires authentication, update the credentials",
                    command=Suggestion("service update --with-registry-auth", name),
                    details={"service": name},
                ),
                is_note=not update_state.failing_since
                or now - update_state.failing_since < REGISTRY_FAILURE_GRACE_PERIOD,
                details={"service": name},
            )
        elif update_state.newer and policy.notify_only:
            yield Problem(
                type_key="update-available",
                kind=Kind.SERVICE,
                ids=(service.id,),
                title=f"An image update is available for {name}",
                reason=describe_newer_image(service),
                remediation=Remediation(
                    code="update_image",
                    text="Update the image",
                    command=format_update_command(service),
                    details={"service": name},
                ),
                details={"service": name},
            )
