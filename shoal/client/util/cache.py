"""The user's private cache directory, `~/.cache/shoal`."""

import os
import stat
from collections.abc import Mapping


def _get_cache_directory(env: Mapping[str, str], name: str) -> str:
    """Return the path of a subdirectory. Raises OSError if the user has no cache directory."""
    for base in (env.get("XDG_CACHE_HOME", ""), os.path.join(env.get("HOME", ""), ".cache")):
        if os.path.isabs(base):
            return os.path.join(base, "shoal", name)
    raise FileNotFoundError("no cache directory")


def prepare_cache_directory(env: Mapping[str, str], name: str) -> str:
    """Create a subdirectory if necessary, and return it. Raises OSError if it is unusable."""
    directory = existing = _get_cache_directory(env, name)
    while not os.path.exists(existing):
        existing = os.path.dirname(existing)
    # Under `sudo -E`, do not leave root's files in another user's home directory.
    if os.stat(existing).st_uid != os.geteuid():
        raise PermissionError(existing)
    os.makedirs(directory, mode=0o700, exist_ok=True)
    status = os.stat(directory)
    is_private = status.st_uid == os.geteuid() and not stat.S_IMODE(status.st_mode) & 0o077
    if not is_private or not os.access(directory, os.W_OK):
        raise PermissionError(directory)
    return directory
