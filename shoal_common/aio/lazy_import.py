"""Loading of optional subsystems on first use, which keeps the daemon small and quick to start.

An import can take long enough to delay Raft heartbeats, so it runs in a thread. After an upgrade,
`shoal_common.system.import_guard` refuses it until the daemon restarts. So defer nothing that consensus,
tasks, networking or shutdown depend on.
"""

import asyncio
from importlib import import_module

from shoal_common.api.errors import Unavailable

_loaded: set[str] = set()
"""Unlike `sys.modules`, this excludes modules that a thread is still importing."""


async def load_modules(*names: str) -> None:
    """Import modules in a thread, so that their lazy imports resolve immediately.

    Raises Unavailable if a module cannot be imported.
    """
    for name in names:
        if name in _loaded:
            continue
        try:
            await asyncio.to_thread(import_module, name)
        except Unavailable:  # from the import guard
            raise
        except OSError as error:
            raise Unavailable(
                f"cannot load {name}: {error}. Try again", code="module_unavailable", module=name
            ) from error
        except ImportError as error:
            message = f"cannot load {name}: {error}"
            if isinstance(error, ModuleNotFoundError):
                message += ". The installation is incomplete. Reinstall Shoal with its dependencies"
            raise Unavailable(message, code="module_unavailable", module=name) from error
        _loaded.add(name)
