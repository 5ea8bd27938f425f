"""Autolock: keeps a manager's keys encrypted with the swarm's unlock key while the setting is enabled."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from node_agent.state.copies import seal_copies, unseal_copies
from node_agent.state.key_files import KeyFiles
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import ShoalError
lazy from manager.store.snapshot import Snapshot
lazy from manager.store.store import Store

log = logging.getLogger(__name__)

RETRY_DELAY = 5.0


def desired_unlock_key(snapshot: Snapshot) -> str | None:
    """Return the unlock key, an empty string if autolock is off, or None if the state is not loaded yet."""
    if snapshot.cluster is None:
        return None
    if not snapshot.cluster.spec.encryption_config.auto_lock_managers:
        return ""
    return snapshot.cluster.unlock_key


class AutolockController:
    """Applies the autolock setting to the local key files and copies of the state. Runs on every manager.

    The controller first waits for a quorum `read`. Log replay passes through old unlock keys, and encrypting
    with one of those would lock the manager out.
    """

    def __init__(
        self, keys: KeyFiles, store: Store, *, read: Callable[[], Awaitable[Snapshot]], clock: Clock
    ) -> None:
        self._keys = keys
        self._store = store
        self._read = read
        self._clock = clock
        self._applied_key: str | None = None
        """The unlock key that the files were last verified or encrypted with."""

    async def run(self) -> None:
        await self._catch_up()
        while True:
            await self._store.latest.wait_until(
                lambda snapshot: desired_unlock_key(snapshot) not in (None, self._applied_key)
            )
            # The store may have changed again since the wait returned.
            if (key := desired_unlock_key(self._store.snapshot)) is None:
                continue
            if await self._try_apply(key):
                self._applied_key = key
            else:
                await self._clock.sleep(RETRY_DELAY)

    async def _catch_up(self) -> None:
        """Retry until a quorum read succeeds."""
        while True:
            try:
                await self._read()
            except ShoalError:
                await self._clock.sleep(1)
            else:
                return

    async def _try_apply(self, key: str) -> bool:
        """Encrypt or decrypt the key files. Returns False on a disk error."""
        try:
            await asyncio.to_thread(self._apply, key)
        except OSError as error:
            log.error("failed to %s the manager keys, retrying: %s", "encrypt" if key else "decrypt", error)
            return False
        return True

    def _apply(self, key: str) -> None:
        keys = self._keys
        is_applied = keys.is_locked_with(key)
        if key:
            if not is_applied:
                keys.lock(key)
                log.info("manager keys encrypted: the swarm unlock key is required after a restart")
            # Even if the keys were locked, because a crash or 2.0.0 may have left readable copies.
            seal_copies(keys.state_root, keys, key)
        elif not is_applied:
            unseal_copies(keys.state_root, keys)
            keys.remove_lock()
            log.info("manager keys decrypted: the swarm unlock key is no longer required")
