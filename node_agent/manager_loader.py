"""Loads the manager's code (`manager_role`) when a node first needs it, so that workers stay small.

A node with a Raft log imports it at startup. Any other imports it in a thread, at `swarm init` or promotion.
By then, an upgrade may have replaced the installed files, and newer modules must not run in an older
process. So the installation is compared with the one that the daemon started from, before and after.
"""

import asyncio
import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from shoal_common.aio.lazy_import import load_modules
from shoal_common.api.errors import Unavailable
from shoal_common.system.replaced_code import read_fingerprint

MANAGER_ROLE = "node_agent.manager_role"
DAEMON_PACKAGES = (
    "manager",
    "node_agent",
    "shoal/client",
    "shoal/deploy",
    "shoal_common",
    "stack_specs",
    "worker",
)


class InstallationChanged(Unavailable):
    code = "installation_changed"

    def __init__(self, action: str = "become a manager") -> None:
        super().__init__(
            "Shoal was upgraded or modified after the daemon started, so the daemon must restart before this "
            f"node can {action}"
        )


class ManagerLoader:
    def __init__(self, module: str = MANAGER_ROLE, root: Path = Path(__file__).parents[1]) -> None:
        """Create it before importing the daemon. `root` keeps its symbolic links, as imports do."""
        self._module, self._root = module, root
        self.is_loaded = module in sys.modules
        self._fingerprint = "" if self.is_loaded else read_fingerprint(root, DAEMON_PACKAGES)
        self._lock = asyncio.Lock()
        self.is_outdated = False
        """Never reset, because some modules of the other installation may have been imported."""
        self.on_loaded: Callable[[], None] = lambda: None
        """Called once, before any `load` returns, unless the code was loaded from the start."""
        self.request_restart: Callable[[], None] | None = None
        """Called once if `load` finds a changed installation. None if nothing would restart the daemon."""
        self.has_node: Callable[[], bool] = lambda: False

    @property
    def is_restart_requested(self) -> bool:
        return self.is_outdated and self.request_restart is not None

    def get_role(self) -> Any:
        """Return the role, which must be loaded. Its interface is `listeners.node_api.ManagerRole`."""
        return sys.modules[self._module].ROLE

    async def check_can_join(self) -> None:
        """Raise Unavailable if `load` would find a changed installation. Does not restart the daemon."""
        if not self.is_loaded and await self._has_changed():
            raise InstallationChanged("join a swarm")

    async def load(self) -> None:
        """Raises Unavailable if the code cannot be imported, or if the installation has changed."""
        async with self._lock:
            if self.is_loaded:
                return
            await self._check_installation()
            try:
                with _unavailable_on_os_error():
                    await load_modules(self._module)
            except Exception:  # a mix of two versions can fail in any way
                await self._check_installation()
                raise
            await self._check_installation()
            # As at startup. Otherwise, every periodic collection of an idle manager would scan these modules.
            # A running node would be frozen with them, and never be freed.
            if not self.has_node():
                gc.collect()
                gc.freeze()
            self.is_loaded = True
            self.on_loaded()

    async def _check_installation(self) -> None:
        if not await self._has_changed():
            return
        if not self.is_outdated:
            self.is_outdated = True
            if self.request_restart is not None:
                self.request_restart()
        raise InstallationChanged

    async def _has_changed(self) -> bool:
        if self.is_outdated:
            return True
        with _unavailable_on_os_error():
            return await asyncio.to_thread(read_fingerprint, self._root, DAEMON_PACKAGES) != self._fingerprint


@contextmanager
def _unavailable_on_os_error() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise Unavailable(
            f"cannot read Shoal's installed files: {error}. Try again", code="module_unavailable"
        ) from error
