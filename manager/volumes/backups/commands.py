"""Builds the in-container command lines that write and load dumps. No I/O.

A pipeline's exit status is that of its last command, so `pg_dumpall | gzip` succeeds even if pg_dumpall
fails. bash and BusyBox `sh` support `pipefail`. Debian's `sh` does not, but Debian images include bash.

A load command can exit successfully without consuming its input. Only padding may remain unread: some tools
skip the trailing zeros of a tar archive.
"""

import os.path
import re

from shoal_common.api.services.probes import probe_command, strip_shell_quoted

_SHELLS = ("sh", "bash", "ash", "dash")
_EXEC_WITH_PIPEFAIL = (
    'for shell in /bin/sh bash; do "$shell" -o pipefail -c : 2>/dev/null && exec "$shell" -o pipefail -c '
    '"$0"; done; '
)
_EXEC_PLAIN = 'exec /bin/sh -c "$0"'
_REJECT_PIPELINE = (
    "echo 'cannot detect failures in a pipeline: no shell in this image supports pipefail. Remove the pipe "
    "(backups are already compressed)' >&2; exit 1"
)
_CHECK_INPUT_CONSUMED = (
    # In every shell, `read` drops NUL bytes. It fails at EOF but still assigns what it read.
    'IFS= read -r rest || [ -n "$rest" ] || exit 0; '
    "echo 'the command did not read the entire dump. If this is expected, append && cat >/dev/null' >&2; "
    "exit 1"
)
_PIPE = re.compile(r"(?<!\|)\|(?!\|)")


def build_dump_command(command: tuple[str, ...]) -> tuple[str, ...]:
    """Return the argv of the dump command, wrapped to fail if any part of a pipeline fails."""
    script = _extract_shell_script(command)
    if not script:
        return probe_command(command)
    return (
        "/bin/sh",
        "-c",
        _EXEC_WITH_PIPEFAIL + (_REJECT_PIPELINE if _PIPE.search(strip_shell_quoted(script)) else _EXEC_PLAIN),
        script,
    )


def build_load_command(command: tuple[str, ...]) -> tuple[str, ...]:
    """Return the argv of the load command, wrapped to fail if it leaves part of the dump unread.

    If no shell supports `pipefail`, the status of a pipeline's last command is used.
    """
    script = _extract_shell_script(command)
    if not script:
        return probe_command(command)
    return "/bin/sh", "-c", f"({_EXEC_WITH_PIPEFAIL}{_EXEC_PLAIN}) || exit; {_CHECK_INPUT_CONSUMED}", script


def _extract_shell_script(command: tuple[str, ...]) -> str:
    """Return the script of a shell-form command, or "" for exec form."""
    argv = probe_command(command)
    is_shell_form = len(argv) == 3 and argv[1] == "-c" and os.path.basename(argv[0]) in _SHELLS
    return argv[2] if is_shell_form else ""
