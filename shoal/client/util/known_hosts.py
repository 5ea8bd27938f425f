"""Lookup of SSH host keys in the user's known_hosts files.

The cluster trusts only these keys. Nodes cannot prompt to verify a key, and must not accept unverified ones.
"""

from pathlib import Path
from urllib.parse import urlsplit
lazy import subprocess

from shoal.client.errors import CliError

KNOWN_HOSTS_FILES = ("~/.ssh/known_hosts", "~/.ssh/known_hosts2", "/etc/ssh/ssh_known_hosts")


def read_host_keys(url: str) -> str:
    """Return the known_hosts entries for the URL's host.

    `url` is `ssh://USER@HOST:PORT/PATH` or `USER@HOST:PATH`.
    """
    if "://" not in url:
        url = f"ssh://{url.replace(':', '/', 1)}"
    parts = urlsplit(url)
    # known_hosts entries include the port only if it is not the default.
    name = str(parts.hostname)
    if parts.port not in (None, 22):
        name = f"[{parts.hostname}]:{parts.port}"
    keys = []
    for file in map(Path, KNOWN_HOSTS_FILES):
        path = file.expanduser()
        if path.is_file():
            # Use ssh-keygen, because the hostnames may be hashed.
            search = subprocess.run(
                ("ssh-keygen", "-F", name, "-f", str(path)), capture_output=True, text=True, check=False
            )
            keys += [line for line in search.stdout.splitlines() if line and not line.startswith("#")]
    if not keys:
        user = f"{parts.username}@" if parts.username else ""
        port = f"-p {parts.port} " if parts.port else ""
        login = f"{port}{user}{parts.hostname}"
        raise CliError(
            f"no host key for {name} in known_hosts. Run `ssh {login}` once and verify the fingerprint"
        )
    return "\n".join(keys)
