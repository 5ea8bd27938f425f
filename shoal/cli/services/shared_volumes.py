"""Warnings for changes that add writers to a volume.

The managers detect these changes. On a terminal, the user must confirm adding a second writer.
"""

from collections.abc import Mapping

from shoal.cli.prompts import ask, has_keyboard
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError, CliError
from shoal.client.services.extensions import EXTENSIONS_HEADER


def warn_about_shared_volumes(
    session: Session, spec: Json, service: Json = None, headers: Mapping[str, str] = {}
) -> None:
    """Print shared-volume warnings before a create or update. Raises CliError if the user declines."""
    if not ((spec.get("TaskTemplate") or {}).get("ContainerSpec") or {}).get("Mounts"):
        return
    request = {"Kind": "service", "ID": "new", "Spec": spec, "Header": headers.get(EXTENSIONS_HEADER, "")}
    if service is not None:
        request |= {"ID": service["ID"], "Version": service["Version"]["Index"]}
    try:
        findings = session.client.post("/shoal/stacks/check", [request], {"warnings": "1"})
    except ApiError:
        return  # the request that follows reports the error
    shared = [finding for finding in findings or () if finding.get("SharedVolume")]
    session.report_warnings({"Warnings": [finding["Message"] for finding in shared]})
    if any(finding.get("EndsExclusiveUse") for finding in shared):
        confirm_volume_sharing(session)


def confirm_volume_sharing(session: Session) -> None:
    """Prompt before multiple tasks share a volume that is now used exclusively. Raises CliError if declined.

    Non-interactive sessions continue without a prompt.
    """
    if has_keyboard(session) and not ask(session, "Allow multiple tasks to share the same data?"):
        raise CliError("canceled: no changes were made")
