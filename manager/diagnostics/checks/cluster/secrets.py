"""Health check for missing or invalid secrets referenced by cluster, service or stack options. No I/O.

Secret updates are validated, so invalid data can only come from a build before 1.0 or from concurrent
changes.
"""

from collections.abc import Iterator

from manager.diagnostics.problem import Problem, Remediation
from manager.secrets.secret_consumers import (
    SecretConsumer,
    find_usable_version,
    get_current_secret_error,
    iter_secret_consumers,
)
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Secret
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion


def check_secrets(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield a problem for each unusable secret. Receiver addresses are covered by `check_receivers`."""
    for consumer in iter_secret_consumers(snapshot):
        reason = get_current_secret_error(snapshot, consumer)
        if consumer.option == "notify" or not reason:
            continue
        secret = snapshot.get_by_name(Kind.SECRET, consumer.secret)
        if not isinstance(secret, Secret):
            remediation = Remediation(
                code="create_secret",
                text="Recreate the secret",
                command=Suggestion("secret create", consumer.secret, "FILE"),
                details={"secret": consumer.secret},
            )
            yield _make_problem(consumer, "is missing", reason, "", remediation)
            continue
        version = find_usable_version(snapshot, secret, consumer.parse)
        context = f"version {version} of the secret remains in use" if version else ""
        remediation = Remediation(
            code="update_secret",
            text="Update the secret with valid data",
            command=Suggestion("secret update", consumer.secret, "FILE"),
            details={"secret": consumer.secret},
        )
        yield _make_problem(consumer, "is invalid", reason, context, remediation)


def _make_problem(
    consumer: SecretConsumer, summary: str, reason: str, context: str, remediation: Remediation
) -> Problem:
    return Problem(
        type_key=f"secret {consumer.option} {consumer.secret}",
        kind=consumer.kind,
        ids=(consumer.id,),
        title=f"secret {consumer.secret}, used by {consumer.owner}, {summary}",
        reason=reason,
        context=context,
        remediation=remediation,
        details={"secret": consumer.secret, "option": consumer.option},
    )
