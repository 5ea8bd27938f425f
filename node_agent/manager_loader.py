"""Loads the manager's code (`manager_role`) when a node first needs it, so that workers stay small.

A node with a Raft log imports it at startup. Any other imports it in a thread, at `swarm init` or promotion.
By then, an upgrade may have replaced the installed files, and newer modules must not run in an older
process. The import guard then refuses them, and this module has the daemon restarted.
"""

import asyncio
import gc
import sys
from collections.abc import Callable
from typing import Any

from shoal_common.aio.lazy_import import load_modules
from shoal_common.system.import_guard import ImportGuard, InstallationChanged

MANAGER_ROLE = "node_agent.manager_role"


class ManagerLoader:
    def __init__(self, guard: ImportGuard, module: str = MANAGER_ROLE) -> None:
        self._guard, self._module = guard, module
        self.is_loaded = module in sys.modules
        self._lock = asyncio.Lock()
        self.is_outdated = False
        """True once `load` has found a changed installation."""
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
        if not self.is_loaded and self._guard.has_changed():
            raise InstallationChanged("join a swarm")

    async def load(self) -> None:
        """Raises Unavailable if the code cannot be imported, or if the installation has changed."""
        async with self._lock:
            if self.is_loaded:
                return
            try:
                await load_modules(self._module)
            except InstallationChanged:
                if not self.is_outdated:
                    self.is_outdated = True
                    if self.request_restart is not None:
                        self.request_restart()
                raise InstallationChanged from None
            # As at startup. Otherwise, every periodic collection of an idle manager would scan these modules.
            # A running node would be frozen with them, and never be freed.
            if not self.has_node():
                gc.collect()
                gc.freeze()
            self.is_loaded = True
            self.on_loaded()
