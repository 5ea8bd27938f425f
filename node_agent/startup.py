"""Startup work that runs on another core while the main thread imports the daemon.

Imports take most of the startup time. The kernel probes mostly run in C, and the Raft log is verified by
another interpreter, so neither has to wait for them.
"""

from __future__ import annotations  # or defining a class would load the lazy types of its fields

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

from node_agent.manager_loader import MANAGER_ROLE, ManagerLoader
from node_agent.state.directory import get_raft_dir
from shoal_common.system.import_guard import ImportGuard
from shoal_common.system.raft_storage import has_log
from worker.data_plane.kernel.probes import check_kernel_support
lazy from manager.raft import open_storage
lazy from manager.raft.open_storage import StorageVerifier


class StartupTasks(NamedTuple):
    kernel_support: Future[str]
    """The reason that the kernel datapath cannot be used, or "" if it can."""
    verifier: StorageVerifier | None
    """None without a Raft log."""
    manager_loader: ManagerLoader


@contextmanager
def begin_startup_tasks(data_root: Path, guard: ImportGuard) -> Iterator[StartupTasks]:
    """Start the tasks. They do not read the daemon's state, which is not locked yet.

    Also imports the manager's code if the node has a Raft log.
    """
    raft_dir, verifier = get_raft_dir(data_root), None
    with ExitStack() as stack:
        if has_log(raft_dir):
            verifier = stack.enter_context(closing(open_storage.StorageVerifier(raft_dir)))
            verifier.prestart()
        pool = ThreadPoolExecutor(1, "kernel-probes")
        kernel_support = pool.submit(check_kernel_support)
        pool.shutdown(wait=False)
        if verifier is not None:
            import_module(MANAGER_ROLE)
        yield StartupTasks(kernel_support, verifier, ManagerLoader(guard))
