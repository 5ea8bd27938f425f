"""Volume backup repository settings, and parsing of the secret that holds the credentials.

The settings are stored as cluster labels, which Docker clients preserve.
"""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple
from urllib.parse import quote, urlsplit

from shoal_common.api.storage.cluster_backups import RepositoryAccess
from shoal_common.text.decoding import decode_text

BACKUP_REPOSITORY_LABEL = "io.shoal.backup-repository"
BACKUP_KEYS_LABEL = "io.shoal.backup-keys"
BACKUP_SSH_KEY_LABEL = "io.shoal.backup-ssh-key"
BACKUP_KNOWN_HOSTS_LABEL = "io.shoal.backup-known-hosts"
BACKUP_LABELS = (BACKUP_REPOSITORY_LABEL, BACKUP_KEYS_LABEL, BACKUP_SSH_KEY_LABEL, BACKUP_KNOWN_HOSTS_LABEL)

RESTIC_PASSWORD_VAR = "RESTIC_PASSWORD"
_BACKENDS = ("s3", "sftp", "rest", "b2", "azure", "gs", "swift")
_ALLOWED_VARIABLE = re.compile(
    r"(?:RESTIC_(?:PASSWORD|REST_\w+)|(?:AWS|AZURE|B2|GOOGLE|OS|ST)_\w+|(?:https?|no)_proxy)(?<!_FILE)",
    re.ASCII | re.IGNORECASE,
)
"""Allowlist of restic's repository variables. Others could make restic execute commands or read files on the
nodes.
"""


class BackupSettings(NamedTuple):
    repository: str
    """restic repository location, such as a directory, `s3:https://HOST/BUCKET` or `sftp:USER@HOST:PATH`."""
    keys: str
    """Name of the secret that holds restic's environment variables."""
    ssh_key: str = ""
    """Name of the secret that holds the private key for `sftp:`."""
    known_hosts: str = ""
    """SSH host keys, in known_hosts format."""


def parse_backup_settings(labels: Mapping[str, str]) -> BackupSettings | None:
    """Parse the settings from cluster labels, or return None if no repository is set. Raises ValueError."""
    repository, keys, ssh_key = (
        labels.get(name, "").strip()
        for name in (BACKUP_REPOSITORY_LABEL, BACKUP_KEYS_LABEL, BACKUP_SSH_KEY_LABEL)
    )
    if not repository:
        # An empty repository label disables backups without requiring the keys to be unset.
        if BACKUP_REPOSITORY_LABEL not in labels and (keys or ssh_key):
            raise ValueError(
                "no backup repository specified. Set --backup-repository to a directory or a restic "
                "repository URL"
            )
        return None
    backend, colon, location = repository.partition(":")
    if not repository.isprintable() or " " in repository:
        raise ValueError(
            f"label {BACKUP_REPOSITORY_LABEL}: the repository must not contain spaces or control characters"
        )
    if not repository.startswith("/") and not (colon and location and backend in _BACKENDS):
        backends = ", ".join(f"{backend}:" for backend in _BACKENDS)
        raise ValueError(
            f"label {BACKUP_REPOSITORY_LABEL}: invalid repository {repository[:80]!r}: expected an absolute "
            f"path or a URL that starts with one of {backends}"
        )
    # Check only the URL authority, because the path may contain an @.
    if backend in ("rest", "s3") and "@" in location.partition("://")[2].partition("/")[0]:
        raise ValueError(
            f"label {BACKUP_REPOSITORY_LABEL}: the URL must not contain credentials, because it is visible "
            "to all users. Set RESTIC_REST_USERNAME=... and RESTIC_REST_PASSWORD=... in the --backup-keys "
            "secret instead"
        )
    if not keys:
        raise ValueError(
            "backups require an encryption password. Set --backup-keys to a secret that contains "
            f"{RESTIC_PASSWORD_VAR}=..."
        )
    return BackupSettings(repository, keys, ssh_key, labels.get(BACKUP_KNOWN_HOSTS_LABEL, ""))


def parse_restic_environment(data: bytes, *, password: str = "") -> Mapping[str, str]:
    """Parse the NAME=VALUE lines of the credentials secret. `password` is the default password.

    Raises ValueError. The message never includes a value.
    """
    environment = {RESTIC_PASSWORD_VAR: password}
    for line_number, line in enumerate(decode_text(data).splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        # Accept shell syntax.
        name, equals, value = line.removeprefix("export ").partition("=")
        name, value = name.strip(), value.strip()
        if not equals:
            raise ValueError(f"line {line_number}: expected NAME=VALUE")
        if not _ALLOWED_VARIABLE.fullmatch(name):
            raise ValueError(
                f"line {line_number}: unsupported variable, expected a restic credential variable such as "
                f"{RESTIC_PASSWORD_VAR}"
            )
        environment[name] = value[1:-1] if _is_quoted(value) else value
    if not environment.get(RESTIC_PASSWORD_VAR):
        raise ValueError(f"missing {RESTIC_PASSWORD_VAR}=..., which is required to encrypt backups")
    return environment


def check_no_inline_comments(data: bytes) -> None:
    """Raise ValueError for a line that a shell would read differently.

    The comment can't just be dropped, because it may be part of an existing repository's password.
    """
    for line_number, line in enumerate(decode_text(data).splitlines(), 1):
        value = line.partition("=")[2].strip()
        if not line.startswith("#") and re.search(r"\s#", value) and not _is_quoted(value):
            raise ValueError(
                f"line {line_number}: move the comment to its own line, or quote the value if it includes #"
            )


def _is_quoted(value: str) -> bool:
    return len(value) > 1 and value[0] == value[-1] and value[0] in "'\""


def encode_credentials(access: RepositoryAccess) -> bytes:
    return "".join(f'{name}="{value}"\n' for name, value in access.credentials.items()).encode()


def check_repository_access(access: RepositoryAccess) -> None:
    """Validate an address and its credentials like the cluster's own settings. Raises ValueError."""
    settings = parse_backup_settings({BACKUP_REPOSITORY_LABEL: access.repository, BACKUP_KEYS_LABEL: "-"})
    if settings is None or settings.repository != access.repository:
        raise ValueError("the address is empty or contains spaces")
    if parse_restic_environment(encode_credentials(access)) != access.credentials:
        raise ValueError("a credential contains a line break")


def build_repository_url(repository: str, environment: Mapping[str, str]) -> str:
    """Return the repository URL to pass to restic.

    restic before 0.16 accepts REST server credentials only in the URL.
    """
    user, password = environment.get("RESTIC_REST_USERNAME"), environment.get("RESTIC_REST_PASSWORD")
    if not repository.startswith("rest:") or not user or not password:
        return repository
    parts = urlsplit(repository.removeprefix("rest:"))
    userinfo = f"{quote(user, safe='')}:{quote(password, safe='')}"
    return "rest:" + parts._replace(netloc=f"{userinfo}@{parts.netloc}").geturl()


def build_sftp_args(url: str) -> Sequence[str]:
    """Return the ssh arguments for a restic SFTP URL.

    Accepts `sftp://USER@HOST:PORT/PATH` and `sftp:USER@HOST:PATH`.
    """
    port = None
    if url.startswith("sftp://"):
        parts = urlsplit(url)
        user, host, port = parts.username or "", parts.hostname or "", parts.port
    else:
        user, _, host = url.removeprefix("sftp:").partition(":")[0].rpartition("@")
    user_args = ("-l", user) if user else ()
    port_args = ("-p", str(port)) if port else ()
    # "--" prevents a hostname with a leading hyphen from being parsed as an option.
    return (*user_args, *port_args, "-s", "--", host, "sftp")
