"""Reads the origin of a deployment on the client: the checkout's commit, and the local user.

The origin is only a label, so nothing here fails. Without Git or a commit, it has only the user.
"""

import getpass
import os
import re

from shoal.deploy.git_query import NotARepository, ask_exported_repository, ask_git
from shoal_common.api.stacks.origins import Origin, clean_origin

_GIT_TIMEOUT = 5.0
_LFS_SETTING = (
    r"filter\.lfs\.(clean\ngit-lfs clean -- %f|smudge\ngit-lfs smudge( --skip)? -- %f"
    r"|process\ngit-lfs filter-process( --skip)?|required\n\w+)"
)


def get_local_user() -> str:
    """Return the user's name, also under sudo, or "" if the user has none."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except KeyError, OSError:
        return ""


def read_origin(directory: str) -> Origin:
    """Run Git in the directory. As in `git describe --dirty`, only changes to tracked files count."""
    # A repository that tracks nothing here, such as that of a home directory, is not the project's.
    is_tracked = _read_git(directory, "ls-tree", "HEAD")
    log = ("rev-list", "--max-count=1", "--encoding=UTF-8", "--format=%H %s", "HEAD", "--")
    if not (output := is_tracked and _read_git(directory, *log)):
        return clean_origin(Origin(user=get_local_user()))
    commit, _, subject = output.partition("\n")[2].partition(" ")
    # `status` runs filters, so Git's check of the owner must apply. Submodules have their own filters.
    status = ("status", "--porcelain", "--untracked-files=no", "--ignore-submodules=dirty")
    changes = None if _may_have_own_filters(directory) else _read_git(directory, *status, runs_filters=True)
    is_dirty = None if changes is None else bool(changes)
    return clean_origin(Origin(commit=commit, subject=subject, is_dirty=is_dirty, user=get_local_user()))


def _may_have_own_filters(directory: str) -> bool:
    """Return True unless the repository's configuration names no filter other than that of Git LFS."""
    if (output := _read_git(directory, "config", "--list", "--show-scope", "--null")) is None:
        return True
    fields = output.split("\0")
    return any(
        scope not in ("system", "global", "command")
        and setting.startswith(("filter.", "lfs.extension."))
        and not re.fullmatch(_LFS_SETTING, setting)
        for scope, setting in zip(fields[::2], fields[1::2], strict=False)
    )


def _read_git(directory: str, *arguments: str, runs_filters: bool = False) -> str | None:
    result = ask_git(directory, *arguments, timeout=_GIT_TIMEOUT, runs_filters=runs_filters)
    if isinstance(result, NotARepository):
        result = ask_exported_repository(directory, *arguments, timeout=_GIT_TIMEOUT)
    return result.decode(errors="replace") if isinstance(result, bytes) else None
