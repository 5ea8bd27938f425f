"""Text for the revisions that the API returns. Pure."""

from collections.abc import Collection, Iterable, Iterator

from shoal.client.connection.client import Json
from shoal_common.api.stacks.deployments import RevisionHealth, RevisionOutcome, describe_kept_databases
from shoal_common.api.stacks.origins import Origin, describe_commit
from shoal_common.text.humanize import join_names

HELD = "held"


def format_commit(revision: Json) -> str:
    """Return text such as "4f2a91c Add search, with uncommitted changes", or "" without a commit."""
    return describe_commit(
        Origin(commit=revision["Commit"], subject=revision["CommitSubject"], is_dirty=revision.get("IsDirty"))
    )


def describe_outcome(revision: Json) -> str:
    """Return the `RevisionOutcome`, except that a failed revision may be held, and a live one degraded."""
    outcome = HELD if revision.get("HoldReason") else str(revision["Outcome"])
    return RevisionHealth.DEGRADED if outcome == RevisionOutcome.LIVE and revision.get("Health") else outcome


def describe_state(revision: Json) -> str:
    """Return the state of a revision's deployment, with the same exception."""
    is_degraded = revision["State"] == "successful" and revision.get("Health")
    return RevisionHealth.DEGRADED if is_degraded else str(revision["State"])


def name_revision(revision: Json, commit: str = "") -> str:
    """Return the subject of a sentence, such as "Revision 8" or "Revision 9, a rollback to 7,"."""
    name, note = f"Revision {revision['Revision']}", commit and f" ({commit})"
    restored = revision.get("RolledBackTo")
    return f"{name}, a rollback to {restored}{note}," if restored else f"{name}{note}"


def describe_live(status: Json) -> str:
    """Return the result of a deployment or rollback."""
    name = name_revision(status, format_commit(status))
    if health := status.get("Health"):
        service = health["Service"].removeprefix(f"{status['Stack']}_")
        return f"{name} is deployed, but {service} is degraded: {health['Message']}"
    text = f"{name} is live"
    if urls := status.get("URLs"):
        return f"{text}: {' '.join(urls)}"
    if ports := [port.removesuffix("/tcp") for port in status.get("Ports") or ()]:
        return f"{text} on {'port' if len(ports) == 1 else 'ports'} {join_names(ports)}"
    return text


def describe_url_check(check: Json) -> str:
    return ": ".join(filter(None, (check["Title"], check["Reason"])))


def iter_probation_notes(status: Json, announced: Collection[str]) -> Iterator[str]:
    """Yield what happens if the revision fails its probation, except for the holds that were `announced`."""
    for name, reason in status.get("HeldOnFailure", {}).items():
        key = name.removeprefix(f"{status['Stack']}_")
        if name not in announced:
            yield f"If {key} fails within a minute, Shoal holds it, because {reason}."
    if not (probation := status.get("Probation")):
        return

    def format_names(names: Iterable[str]) -> str:
        return " or ".join(name.removeprefix(f"{status['Stack']}_") for name in names)

    services, sites = probation["Services"], format_names(probation.get("Sites", ()))
    target = f"revision {probation['RollbackTo']}" if probation["RollbackTo"] else "its previous version"
    reserves = {row["Name"] for row in status.get("Services", ()) if row.get("HasReserve")}
    bare = [name for name in services if probation.get("NeedsEvidence") and name not in reserves]
    if bare:
        failure = "goes down within a minute without ever answering a request"
        yield f"If {format_names(bare)} {failure}, Shoal restores {target}."
    if names := format_names(name for name in services if name not in bare):
        condition = ", provided that it still works" if probation.get("NeedsEvidence") else ""
        yield f"If {names} crashes or stops being ready within a minute, Shoal restores {target}{condition}."
    if sites and probation["RollbackTo"]:
        yield f"It also does if 90% of all requests to {sites} begin to fail."
    elif sites and not status["RollbackOnFailure"]:
        others = "Other failures" if bare else "Error responses"
        yield f"{others} cause a rollback only with --rollback-on-failure."
    if kept := [name.removeprefix(f"{status['Stack']}_") for name in probation.get("Kept", ())]:
        yield f"{describe_kept_databases(kept)}."
