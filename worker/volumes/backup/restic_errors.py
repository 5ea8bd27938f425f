"""Translation of restic output into one-line errors with a cause and a fix. Repository credentials are
redacted.

Whether restic has failed is decided elsewhere, by its exit code and by checks of the result. The wording of a
server only selects the explanation, and ends retries that cannot succeed.

restic relays errors from servers, disks and ssh, often over many lines. File names and URLs in them can
contain arbitrary words, so they are masked before matching against `_PERMANENT_ERRORS`.
"""

import errno
import os
import re
import signal
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from shoal_common.api.storage.sticky_paths import is_subpath
from shoal_common.api.storage.volume_backups import BACKUP_UNREADABLE, CREDENTIALS_REJECTED, BackupStore
from shoal_common.text.escape import escape_control_chars
from worker.interfaces import EngineError

REPOSITORY_LOCK_TIMEOUT = 3600.0
"""Seconds to wait for another process to release the repository lock.

restic considers a dead process's lock stale only after 30 minutes.
"""
MAX_ERROR_LENGTH = 300
"""Maximum number of characters of restic output to include in an error."""
_MIN_WORK_SPACE = 16 << 20
"""The size of one pack file, in bytes."""
FAILED_REQUEST = re.compile(
    r"(?P<request>(?:Save|Load|Remove|Stat|Test|List)\([^()]*\)) "
    r"(?:returned error, retrying after (?P<delay>\S+)|failed): (?P<cause>.*)"
)
"""restic's report of a request to the repository that has failed."""
_EXIT_NO_REPOSITORY, _EXIT_LOCKED = 10, 11
"""Since restic 0.17."""
_LOCKED = re.compile(
    r"^(?:unable to create lock in backend: )?repository is already locked (?:exclusively )?"
    r"by PID (\d+) on (\S+)",
    re.MULTILINE,
)
_LOCK_FAILED = re.compile(r"^(?:Fatal: )?(?:unable to create lock|Save\(<lock)", re.MULTILINE)
_FAILED_WRITE = re.compile(r"Save\(<[^>]*>\): (.*)")
_FAILED_REMOVAL = re.compile(r"Remove\(<(?!lock)[^>]*>\): (.*)")
_NO_REPOSITORY = re.compile(
    "repository does not exist|bucket does not exist|NoSuchBucket"
    r"|^(?>.*?unable to open config file: ).*(?:no such file|not exist|(?<![:\w])404\b)",
    re.IGNORECASE | re.MULTILINE,
)
_NETWORK_ERROR = re.compile(
    r"(?:dial|read|write) tcp .*|(?<![^:])[^:]*(?:timed? ?out|connection ).*", re.IGNORECASE
)
_CREDENTIALS_REJECTED = "repository server rejected the credentials"
_WRITE_DENIED = "repository server denies writes. Allow the credentials to write, and check the storage quota"
_APPEND_ONLY = (
    "repository server is append-only. If this is intended, leave pruning to the server with `shoal "
    "service update --backup-keep all SERVICE`"
)
_PATHS_AND_URLS = re.compile(r"""\"[^"]*"|'[^']*'|(?<!\S)(?:\w+:\S+|/[^:\n]*(?=: |$))""", re.MULTILINE)
"""Matches file names and URLs, whose contents could be mistaken for error text."""
_DISK_FULL = re.compile(
    r"(?:(?<![^:\n])[^/:\n]*(/[^:\n]+): )?"
    r"(?:no space left on device|disk quota exceeded|(insufficient storage|storage backend has reached))",
    re.IGNORECASE,
)
"""Matches out-of-space errors. Group 1 is the file, if any. Group 2 is wording that only a server uses."""
_REPOSITORY_WRITE = re.compile(r"Save\(<|unable to create lock in backend|create (?:key in )?repository at ")
_PERMANENT_ERRORS = {
    "wrong password or no key": "wrong repository password. Check RESTIC_PASSWORD in the repository secret",
    r"(?m)^(?>.*?Remove\(<(?!lock)).*(?:\b403\b|denied|forbidden|not permitted|not allowed)": _APPEND_ONLY,
    r"(?m)^(?>.*?Save\(<).*: (?:read-only file system|permission denied)(?:\n|$)": (
        "repository is read-only on this node. Mount its disk with write access"
    ),
    r"(?m)^(?>.*?Save\(<).*(?:access ?denied|forbidden)": _WRITE_DENIED,
    "signature we calc|access ?(?:key|denied)|forbidden|unauthorized": _CREDENTIALS_REJECTED,
    "host key verification failed": (
        "SSH host key of the repository server has changed. If this is expected, configure the repository "
        "again"
    ),
    r"permission denied \(": (
        "repository server rejected the SSH key. Add the public key to authorized_keys on the server"
    ),
    "HTTP response to HTTPS client": (
        "repository server does not support HTTPS. Use an http:// address such as s3:http://HOST:9000/BUCKET"
    ),
    "HTTP request to an HTTPS server": "repository server requires HTTPS. Use an https:// address",
    "signed by unknown authority": (
        "repository server's certificate is not trusted by this node. Add the CA certificate to "
        "/usr/local/share/ca-certificates/ on the node as a .crt file, and run `update-ca-certificates`"
    ),
}
"""Maps patterns in masked output to user-facing messages. Retrying fixes none of these errors."""


class RepositoryLocked(EngineError):
    """Another process, described by `holder`, holds the repository lock."""

    code = "repository_locked"

    def __init__(self, holder: str) -> None:
        super().__init__(
            f"repository has been locked by {holder} for more than {REPOSITORY_LOCK_TIMEOUT / 60:.0f} "
            "minutes. Stop that process, or try again later"
        )
        self.holder = holder


class RepositoryLockFailed(EngineError):
    """The lock cannot be written, for example because the repository is full or read-only."""

    code = "repository_lock_failed"


class RepositoryNotFound(EngineError):
    """No repository exists at the configured URL."""

    code = "repository_not_found"


class RepositoryDamaged(EngineError):
    """The server responds, but some of the repository's files are missing or have changed."""

    code = BACKUP_UNREADABLE


class _JsonError(Struct):
    """An error in the JSON format of newer restic versions."""

    message: str = ""


def parse_restore_error(error: str) -> EngineError:
    """Translate restic's failure to write a file during a restore."""
    if _DISK_FULL.search(error):
        return EngineError(
            "volume's disk is full. Free up disk space, or restore on another node", code="disk_full"
        )
    return EngineError(f"cannot write {escape_control_chars(error)[:MAX_ERROR_LENGTH]}")


def parse_restic_error(output: Sequence[str], exit_code: int, store: BackupStore) -> EngineError:
    """Translate the output of a failed restic run into a one-line error, with credentials redacted."""
    lines = [line for message in output for line in _extract_message(message).splitlines() if line.strip()]
    text = "\n".join(lines)
    if locked := _LOCKED.search(text):
        return RepositoryLocked(f"process {locked[1]} on {locked[2]}")
    if exit_code == _EXIT_LOCKED:
        return RepositoryLocked("another process")
    error = match_permanent_error(text, store) or _summarize(lines, exit_code, store)
    return RepositoryLockFailed(str(error), code=error.code) if _LOCK_FAILED.search(text) else error


def _summarize(lines: Sequence[str], exit_code: int, store: BackupStore) -> EngineError:
    if exit_code == _EXIT_NO_REPOSITORY:
        return _not_found_error(store)
    if exit_code == -signal.SIGKILL:
        return EngineError(
            "restic was killed. Check `dmesg` on the node for out-of-memory errors, free memory if needed, "
            "and try again",
            code="program_killed",
            program="restic",
        )

    fatal = [line for line in lines if line.startswith("Fatal: ")]
    first_line = (fatal or lines or [f"restic exited with code {exit_code}"])[0]
    if request := FAILED_REQUEST.fullmatch(first_line):
        first_line = f"{request['request']}: {request['cause']}"
    summary = _redact_secrets(first_line, store).removeprefix("Fatal: ").strip()
    summary = escape_control_chars(summary)[:MAX_ERROR_LENGTH]
    network_error = _NETWORK_ERROR.search(summary)
    if network_error is not None:
        return EngineError(
            f"cannot reach the repository server: {network_error[0]}",
            code="repository_unreachable",
        )
    if write := _FAILED_WRITE.match(summary):
        return EngineError(
            f"repository server rejected a write: {write[1].rstrip('.')}. Check its free space and quota",
            code="repository_write_failed",
        )
    if removal := _FAILED_REMOVAL.match(summary):
        return EngineError(f"repository server rejected a deletion: {removal[1]}")
    return EngineError(summary)


def _redact_secrets(text: str, store: BackupStore) -> str:
    """Remove the repository's keys and passwords from `text`."""
    text = text.replace(store.url, _redact_url(store.url))
    for secret in store.environment.values():
        # Redacting very short values would mangle unrelated words.
        if len(secret) > 3:
            text = text.replace(secret, "...")
    return text


def match_permanent_error(text: str, store: BackupStore) -> EngineError | None:
    """Return the matching non-retryable error, or None."""
    for line in text.splitlines():
        if disk_full := _DISK_FULL.search(line):
            return _disk_full_error(disk_full, store)
    masked = _PATHS_AND_URLS.sub("...", text.replace(store.url, "..."))
    for pattern, cause in _PERMANENT_ERRORS.items():
        if not re.search(pattern, masked, re.IGNORECASE):
            continue
        if cause == _CREDENTIALS_REJECTED:
            return _credentials_error(store)
        return EngineError(cause, code="repository_write_failed" if cause == _WRITE_DENIED else "")
    return _not_found_error(store) if _NO_REPOSITORY.search(text) else None


def _credentials_error(store: BackupStore) -> EngineError:
    if store.url.startswith("s3:") and "AWS_ACCESS_KEY_ID" not in store.environment:
        return EngineError(
            f"{_CREDENTIALS_REJECTED}. Add AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=... to the "
            "repository secret, one per line"
        )
    return EngineError(
        f"{_CREDENTIALS_REJECTED}. Set the current ones with `shoal cluster backup enable REPOSITORY "
        "--credentials FILE --recovery-file FILE`, which also starts a backup. To restore earlier data "
        "afterward, pass --at to `service restore`, or --backup to `volume restore`. Without cluster "
        "backups, use `shoal swarm update --backup-keys SECRET`",
        code=CREDENTIALS_REJECTED,
    )


def check_node_disks(directories: Iterable[Path]) -> None:
    """Raise EngineError if restic has no room for its cache or temporary files in a directory. Blocks."""
    for directory in directories:
        existing = next(path for path in (directory, *directory.absolute().parents) if path.exists())
        try:
            with tempfile.TemporaryFile(dir=existing) as file:
                os.posix_fallocate(file.fileno(), 0, _MIN_WORK_SPACE)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise _node_disk_error(str(directory)) from None


def _disk_full_error(match: re.Match[str], store: BackupStore) -> EngineError:
    """Name the full disk if the matched line shows which one it is. Otherwise, quote the line."""
    file, is_from_server = match[1], match[2] is not None
    if is_from_server or _REPOSITORY_WRITE.search(match.string) or (file and is_subpath(file, store.url)):
        return EngineError(
            "repository disk is full. Add disk space, or retain fewer backups",
            code="backup_repository_full",
        )
    if file:
        return _node_disk_error(str(Path(file).parent))
    line = escape_control_chars(_redact_secrets(match.string, store).removeprefix("Fatal: "))
    return EngineError(
        f"{line[:MAX_ERROR_LENGTH]}. Check the free space of the node's disks", code="disk_full"
    )


def _node_disk_error(directory: str) -> EngineError:
    return EngineError(
        "the node's disk is full: no space left for restic's temporary files in "
        f"{escape_control_chars(directory)}. Free up space on that disk",
        code="insufficient_disk_space",
    )


def _not_found_error(store: BackupStore) -> RepositoryNotFound:
    message = f"no repository found at {_redact_url(store.url)}"
    if store.create:
        return RepositoryNotFound(f"{message}. If the address is correct, the first backup will create it")
    mount_hint = " and that the disk is mounted" if store.url.startswith("/") else ""
    return RepositoryNotFound(
        f"{message}. Check that the address is correct{mount_hint}. If the repository was deleted, start "
        "again with `shoal cluster backup enable REPOSITORY --credentials FILE --recovery-file FILE`"
    )


def _extract_message(line: str) -> str:
    """Return the message in a line of output. Newer restic versions print the final error as JSON."""
    try:
        return msgspec.json.decode(line, type=_JsonError).message
    except msgspec.MsgspecError:
        return line


def _redact_url(url: str) -> str:
    """Strip credentials from a repository URL."""
    if url.startswith("sftp:"):
        return url
    return re.sub(r"://[^/@]*@", "://", url)
