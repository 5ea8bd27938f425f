"""Loading of optional subsystems on first use, which keeps the daemon small and quick to start.

An import can take long enough to delay Raft heartbeats, so it runs in a thread. It reads whatever is
installed at that moment, which after an upgrade is newer than the running daemon. Defer libraries rather than
Shoal's own modules where possible, and nothing that consensus, tasks or networking depend on.
"""

import asyncio
from importlib import import_module

from shoal_common.api.errors import Unavailable

_loaded: set[str] = set()
"""Unlike `sys.modules`, this excludes modules that a thread is still importing."""


async def load_modules(*names: str) -> None:
    """Import modules in a thread, so that later import statements return immediately.

    Raises Unavailable if a module cannot be imported.
    """
    for name in names:
        if name in _loaded:
            continue
        try:
            await asyncio.to_thread(import_module, name)
        except ImportError as error:
            message = f"cannot load {name}: {error}"
            if isinstance(error, ModuleNotFoundError):
                message += ". The installation is incomplete. Reinstall Shoal with its dependencies"
            raise Unavailable(message, code="module_unavailable", module=name) from error
        _loaded.add(name)
