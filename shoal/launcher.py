"""Entry points of the installed `shoal` and `shoald` commands.

Some of Shoal's packages have common names. With `PYTHONPATH=.`, a project's `worker.py` or `manager.py` would
be imported instead of them. This module reorders `sys.path` before it imports the rest.
"""

import gc
import os
import sys

lazy from node_agent.main import main as daemon_main
lazy from shoal.cli.main import main as client_main


def run_client() -> None:
    _search_pythonpath_last()
    sys.set_lazy_imports_filter(_prepare_lazy_import)
    sys.set_lazy_imports("all")  # a command uses about half of the modules that it imports
    gc.disable()  # the imports leave no garbage, and `main` enables it again
    client_main()


def run_daemon() -> None:
    _search_pythonpath_last()
    daemon_main()


def _prepare_lazy_import(importer: str | None, name: str, _members: object) -> bool:
    """Allow every lazy import, but install the decoding lock before a module of Shoal can use msgspec."""
    if name == "msgspec" and not (importer or "").startswith("msgspec"):
        __import__("shoal_common.api.values")
    return True


def _search_pythonpath_last() -> None:
    """Prefer Shoal, its dependencies and the standard library to the modules in PYTHONPATH.

    The variable itself is unchanged, because a Compose file may interpolate it.
    """
    if pythonpath := os.environ.get("PYTHONPATH"):
        entries = {os.path.abspath(entry) for entry in pythonpath.split(os.pathsep)}
        entries.discard(os.path.dirname(os.path.dirname(__file__)))
        sys.path.sort(key=lambda entry: entry in entries)
