"""Logical working directory, with symlinks preserved, for resolving relative paths.

For example, if `current` is a symlink to the latest release, a mount of ./data must resolve to `current/data`
instead of one release's directory.
"""

import os
from collections.abc import Mapping

from shoal.client.errors import CliError


def get_working_directory(env: Mapping[str, str]) -> str:
    """Return $PWD if it is the working directory, as the Docker CLI does, or else the physical path."""
    pwd = env.get("PWD", "")
    try:
        if pwd.startswith("/") and os.path.samefile(pwd, "."):
            return pwd
    except OSError:
        pass  # stale $PWD
    try:
        return os.getcwd()
    except OSError as error:
        raise CliError("the working directory no longer exists. Change to another directory") from error
