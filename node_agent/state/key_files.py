"""The node's key files and autolock state: `node.key`, `raft.key` and `lock` in the `swarm` directory.

Each key file records whether it is encrypted, so a crash while enabling or disabling autolock leaves files
that one unlock key can open. See `keylock` for the key hierarchy.
"""

import os
import threading
from collections.abc import Sequence
from pathlib import Path

from node_agent.state import keylock
from node_agent.state.damage import CorruptFileError, read_state_file
from node_agent.state.durable import write_file
from shoal_common.api.errors import Unavailable
from shoal_common.system.raft_storage import StorageCorrupted, has_log

NODE_KEY, LOG_KEY = "node.key", "raft.key"


class SwarmLocked(Unavailable):
    """The manager's keys are encrypted, and the unlock key has not been provided since the daemon started."""

    code = "swarm_locked"

    def __init__(self, message: str = "") -> None:
        super().__init__(
            message
            or 'Swarm is encrypted and needs to be unlocked before it can be used. Please use "docker swarm '
            'unlock" to unlock it.'
        )


class KeyFiles:
    """Reads and writes the key files in a node's state directory.

    With autolock, they are encrypted with a local key. That key is stored in `lock`, encrypted with the
    unlock key that an operator must provide after a restart.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock_file = directory / "lock"
        self._local_key: bytes | None = None
        """Key that encrypts the key files. None if autolock is off or the node is still locked."""
        self.mutex = threading.RLock()
        """Serializes key changes between certificate renewal (on the event loop) and the autolock thread."""

    # -- keys ------------------------------------------------------------------------------------------------
    def ensure_log_key(self, new_key: bytes) -> bytes:
        """Return the Raft log's encryption key.

        If there is neither a usable key nor a log, saves and returns `new_key` (32 bytes). Raises
        StorageCorrupted.
        """
        with self.mutex:
            try:
                return self.read_log_key()
            except StorageCorrupted:
                if has_log(self._directory / "raft"):
                    raise
            self._directory.mkdir(mode=0o700, exist_ok=True)
            self.write(LOG_KEY, new_key)
            return new_key

    def read_log_key(self) -> bytes:
        """Read the existing log's encryption key. Raises SwarmLocked or StorageCorrupted."""

        def parse(_: bytes) -> bytes:
            key = self.read(LOG_KEY)
            if len(key) != keylock.KEY_SIZE:
                raise ValueError("invalid key size")
            return key

        try:
            return read_state_file(self._directory / LOG_KEY, parse)
        except CorruptFileError as error:
            raise StorageCorrupted(self._directory / "raft", f"encryption key {error.summary}") from error

    def read(self, name: str) -> bytes:
        """Read a key file, decrypting it if necessary. Raises SwarmLocked."""
        content = (self._directory / name).read_bytes()
        if not keylock.is_encrypted(content):
            return content
        if self._local_key is None:
            raise SwarmLocked
        return keylock.decrypt(content, self._local_key, name)

    def write(self, name: str, secret: bytes) -> None:
        """Write a key file, encrypted if autolock is enabled."""
        self._write_key(name, secret, self._local_key)

    def _write_key(self, name: str, secret: bytes, key: bytes | None) -> None:
        write_file(
            self._directory / name,
            secret if key is None else keylock.encrypt(secret, key, name, random_bytes=os.urandom(28)),
        )

    # -- autolock --------------------------------------------------------------------------------------------
    @property
    def is_locked(self) -> bool:
        """True if a key is encrypted and the unlock key has not been provided.

        A crash can leave a lock file without any encrypted key, which does not count as locked.
        """
        return (
            self._local_key is None
            and self._lock_file.exists()
            and any(keylock.is_encrypted(path.read_bytes()) for path in self._list_key_files())
        )

    def validate_lock_file(self) -> None:
        """Raise CorruptFileError if a key is encrypted and the lock file is missing or invalid."""
        if self._local_key is None and any(
            keylock.is_encrypted(path.read_bytes()) for path in self._list_key_files()
        ):
            read_state_file(self._lock_file, keylock.validate_lock)

    def check_unlocked(self) -> None:
        """Raise SwarmLocked if the keys are locked."""
        if self.is_locked:
            raise SwarmLocked

    def unlock(self, unlock_key: str) -> None:
        """Decrypt the local key with the unlock key. Raises WrongUnlockKey."""
        self._local_key = keylock.decrypt(
            self._lock_file.read_bytes(), keylock.parse_unlock_key(unlock_key), "lock"
        )

    def is_locked_with(self, unlock_key: str) -> bool:
        """Return True if all keys are locked with `unlock_key` or, if it is empty, autolock is fully off."""
        if any(
            keylock.is_encrypted(path.read_bytes()) != bool(unlock_key) for path in self._list_key_files()
        ):
            return False
        if not unlock_key or not self._lock_file.exists():
            return not unlock_key and not self._lock_file.exists()
        try:
            keylock.decrypt(self._lock_file.read_bytes(), keylock.parse_unlock_key(unlock_key), "lock")
        except keylock.WrongUnlockKey:
            return False
        return True

    def lock(self, unlock_key: str) -> None:
        """Encrypt the keys, so that the daemon needs `unlock_key` after a restart.

        The lock file is written before anything is encrypted with the local key that it holds.
        """
        with self.mutex:
            self.check_unlocked()
            # Rotating the unlock key keeps the same local key.
            if self._local_key is None:
                self._local_key = os.urandom(keylock.KEY_SIZE)
            write_file(
                self._lock_file,
                keylock.encrypt(
                    self._local_key, keylock.parse_unlock_key(unlock_key), "lock", random_bytes=os.urandom(28)
                ),
            )
            self._reencrypt_keys(self._local_key)

    def remove_lock(self) -> None:
        """Decrypt the keys, so that the daemon needs no unlock key after a restart.

        The lock file is removed last.
        """
        with self.mutex:
            self.check_unlocked()
            self._reencrypt_keys(None)
            self._lock_file.unlink(missing_ok=True)
            self._local_key = None

    def _reencrypt_keys(self, key: bytes | None) -> None:
        for path in self._list_key_files():
            self._write_key(path.name, self.read(path.name), key)

    def _list_key_files(self) -> Sequence[Path]:
        return [path for path in (self._directory / NODE_KEY, self._directory / LOG_KEY) if path.exists()]

    def encrypt(self, content: bytes, name: str) -> bytes:
        """Encrypt another file with the local key. Autolock must be enabled."""
        assert self._local_key is not None
        return keylock.encrypt(content, self._local_key, name, random_bytes=os.urandom(28))

    def decrypt(self, content: bytes, name: str) -> bytes:
        """Raise WrongUnlockKey unless the local key has encrypted the file."""
        return keylock.decrypt(content, self._local_key or b"", name)

    def open_copy(self, directory: Path) -> KeyFiles | None:
        """Return the key files of a quarantined log, or None if they are encrypted with another local key."""
        copy = KeyFiles(directory)
        copy._local_key = self._local_key
        try:
            for path in copy._list_key_files():
                copy.read(path.name)
        except SwarmLocked, keylock.WrongUnlockKey:
            return None
        return copy

    @property
    def state_root(self) -> Path:
        return self._directory.parent

    def clear_local_key(self) -> None:
        """Drop the cached local key after the directory was removed or replaced."""
        self._local_key = None
