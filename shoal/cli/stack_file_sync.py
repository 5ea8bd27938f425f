"""Writes a service change back to the stack file stored in the swarm.

Without this, the next deployment from the console would revert the change. Scripts are unaffected: stdout and
the exit status stay the same, and the one-line summary is printed only to a terminal. The user's local file
is not modified.
"""

from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError
from shoal.client.flags.parser import SWITCH, Flag, Flags

STACK_NAMESPACE_LABEL = "com.docker.stack.namespace"
WRITE_FILE = Flag(
    "write-file", SWITCH, "Also apply the change to the stack file stored in the cluster", default="true"
)


def sync_change_to_stack_file(session: Session, previous_service: Json, flags: Flags | None = None) -> None:
    """Write the changes made since `previous_service` to the stored file of the service's stack."""
    is_enabled = flags is None or "write-file" not in flags or flags.is_enabled("write-file")
    if STACK_NAMESPACE_LABEL not in (previous_service["Spec"].get("Labels") or {}) or not is_enabled:
        return
    try:
        response = session.client.post(
            f"/shoal/services/{previous_service['ID']}/file",
            None,
            {"since": previous_service["Version"]["Index"]},
        )
    except ApiError as error:
        # The service was removed in the meantime.
        if error.status == 404:
            return
        # The service update already succeeded, so only warn.
        response = {
            "Stack": previous_service["Spec"]["Labels"][STACK_NAMESPACE_LABEL],
            "Problem": error.daemon_message,
        }
    text = format_sync_result(response or {})
    if text and session.err.isatty():
        session.warn(text)


def format_sync_result(response: Json) -> str:
    """Summarize the stack file update in one line, or return an empty string if the file is unaffected."""
    lines, stack = response.get("Lines") or [], response.get("Stack")
    if response.get("Problem"):
        return (
            f"The next deployment of stack {stack} will revert this change. The stack file was not updated: "
            f"{response['Problem']}"
        )
    if not lines:
        return ""
    line_numbers = list(dict.fromkeys(line["Line"] for line in lines))
    text = lines[0]["After"] or lines[0]["Before"]
    if response.get("Repository"):
        file = f"{response['Path']} in {response['Repository']}"
        return (
            "The next commit will revert this change unless it also updates "
            f"{_format_line_range(line_numbers).lower()} of {file}"
        )
    file = f"{_format_line_range(line_numbers)} of the stored file for stack {stack}"
    if len(line_numbers) > 1:
        return f"{file} were updated. Your local copy is unchanged"
    verb = "no longer contains" if lines[0]["After"] is None else "now reads"
    return f"{file} {verb} {text.strip()!r}. Your local copy is unchanged"


def _format_line_range(line_numbers: list[int]) -> str:
    if len(line_numbers) == 1:
        return f"Line {line_numbers[0]}"
    return f"Lines {line_numbers[0]} to {line_numbers[-1]}"
