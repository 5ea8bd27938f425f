"""An import hook that refuses to load a module once the installation has changed.

A lazy import reads whatever is installed at its first use. After an upgrade, that is newer than the running
daemon, and a mix of two versions can fail in any way. Every installer therefore changes the marker file
before any other. Python retries a lazy import that has failed, so it works again if the file is moved back.
"""

import os
import sys

from shoal_common import version
from shoal_common.api.errors import Unavailable

MARKER = version.__file__
"""Any package manager replaces it, too. The path keeps its symbolic links, as imports do."""


class InstallationChanged(Unavailable, ImportError):
    code = "installation_changed"

    def __init__(self, action: str = "become a manager") -> None:
        super().__init__(
            "Shoal was upgraded or modified after the daemon started, so the daemon must restart before this "
            f"node can {action}"
        )


class ImportGuard:
    """A finder for the first place in `sys.meta_path`. It leaves the finding to the others."""

    def __init__(self, marker: str = MARKER) -> None:
        self._marker = marker
        self._state_at_startup = self._read_state()

    def has_changed(self) -> bool:
        return self._read_state() != self._state_at_startup

    def find_spec(self, name: str, _path: object = None, _target: object = None, /) -> None:
        # The standard library belongs to the interpreter, and even logging an error can load parts of it.
        if name.partition(".")[0] not in sys.stdlib_module_names and self.has_changed():
            raise InstallationChanged(f"load {name}")

    def _read_state(self) -> tuple[int, int] | None:
        try:
            status = os.stat(self._marker)
        except OSError:
            return None
        return status.st_ino, status.st_mtime_ns
