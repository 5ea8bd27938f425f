"""Derivation of packet encryption keys from the cluster's keys.

The key ring holds the previous, current and next cluster key. Packets are encrypted with the current key and
can be decrypted with any of them, so no traffic is lost while nodes are one rotation apart.
"""

from collections.abc import Iterable

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import DataKey

_SALT_SIZE = 4
"""Bytes of the nonce that are derived with the key, as in RFC 4106. The other eight are the sequence number.
"""


class KeyRing:
    """The active cluster keys, by ID."""

    def __init__(self, keys: Iterable[DataKey] = ()) -> None:
        self.keys = {key.id: key.key for key in sorted(keys, key=lambda key: key.id)}

    @property
    def current_id(self) -> int:
        """The ID of the encryption key, or 0 if the ring is empty."""
        ids = list(self.keys)
        if not ids:
            return 0
        # The newest key is the next key, unless it is the only one.
        return ids[-2] if len(ids) > 1 else ids[0]

    def is_successor_of(self, previous: KeyRing) -> bool:
        """Return True if sequence numbers can safely continue from the `previous` ring.

        The rings must share a key, and no retired key may reappear, as it could after restoring a backup.
        Otherwise a sequence number could be reused with the same key.
        """
        newest = max(previous.keys, default=0)
        common = {key_id: key for key_id, key in self.keys.items() if key_id <= newest}
        if not common or self.current_id < previous.current_id:
            return False
        return all(key == previous.keys.get(key_id) for key_id, key in common.items())


def derive_key(key: bytes, purpose: str, *, sender: Id, receiver: Id, salt: bytes, length: int) -> bytes:
    """Derive a key for a purpose, direction and salt with HKDF (RFC 5869)."""
    info = f"shoal data plane 1\0{purpose}\0{sender}\0{receiver}".encode()
    return HKDF(SHA256(), length, salt, info).derive(key)


class Cipher:
    """AES-256-GCM cipher for one direction between two processes, valid for at most 2^32 packets."""

    __slots__ = ("aead", "salt")

    def __init__(self, key: bytes, *, sender: Id, receiver: Id, epochs: bytes, generation: int) -> None:
        """`epochs` is the sender's epoch followed by the receiver's, so keys are never reused after a
        restart.
        """
        secret = derive_key(
            key,
            f"packets {generation}",
            sender=sender,
            receiver=receiver,
            salt=epochs,
            length=32 + _SALT_SIZE,
        )
        self.aead = AESGCM(secret[:32])
        self.salt = secret[32:]
