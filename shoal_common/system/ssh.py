"""SSH command line: non-interactive, with strict host key checking, ignoring the host's SSH config."""

import os
from collections.abc import Sequence


def ssh_command(key: str, known_hosts: str) -> Sequence[str]:
    """Build the ssh command for the given key and known_hosts paths. The caller appends the destination."""
    command = ["ssh", "-F", os.devnull, "-i", key]
    for option in (
        "BatchMode=yes",
        "StrictHostKeyChecking=yes",
        # Prevent ssh from modifying the known_hosts file.
        "UpdateHostKeys=no",
        "ConnectTimeout=10",
        "ServerAliveInterval=10",
        # Offer only the given key: servers disconnect clients that try too many.
        "IdentitiesOnly=yes",
        "IdentityAgent=none",
        f"UserKnownHostsFile={known_hosts}",
        f"GlobalKnownHostsFile={os.devnull}",
    ):
        command += ["-o", option]
    return tuple(command)
