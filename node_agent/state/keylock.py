"""Envelope encryption of a manager's keys (autolock). Performs no I/O.

  lock        the local key, encrypted with the cluster's unlock key
  node.key    the node's private key, encrypted with the local key if autolock is on
  raft.key    the Raft log's data key, encrypted with the local key if autolock is on

The local key is generated when autolock is enabled. Rotating the unlock key only rewrites `lock`, so two
unlock keys are never needed at the same time.
"""

import base64
import binascii

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from shoal_common.api.errors import Unauthorized

UNLOCK_KEY_PREFIX = "SWMKEY-1-"
KEY_SIZE = 32
_MAGIC = b"SHOAL-SEALED-1\n"
_SALT_SIZE, _NONCE_SIZE, _TAG_SIZE = 16, 12, 16


class WrongUnlockKey(Unauthorized):
    """The unlock key is malformed or does not match."""

    code = "invalid_unlock_key"

    def __init__(self) -> None:
        super().__init__("swarm could not be unlocked: invalid key provided")


def format_unlock_key(random_bytes: bytes) -> str:
    """Encode 32 random bytes as an unlock key."""
    return UNLOCK_KEY_PREFIX + base64.b64encode(random_bytes[:KEY_SIZE]).decode().rstrip("=")


def parse_unlock_key(text: str) -> bytes:
    """Decode an unlock key. Raises WrongUnlockKey if it is malformed."""
    text = text.strip()
    body = text.removeprefix(UNLOCK_KEY_PREFIX)
    try:
        key = base64.b64decode(body + "=" * (-len(body) % 4), validate=True)
    except binascii.Error:
        raise WrongUnlockKey from None
    if not text.startswith(UNLOCK_KEY_PREFIX) or len(key) != KEY_SIZE:
        raise WrongUnlockKey
    return key


def is_encrypted(content: bytes) -> bool:
    return content.startswith(_MAGIC)


def validate_lock(content: bytes) -> None:
    """Raise ValueError unless `content` has the format of an encrypted local key."""
    if (
        not is_encrypted(content)
        or len(content) != len(_MAGIC) + _SALT_SIZE + _NONCE_SIZE + KEY_SIZE + _TAG_SIZE
    ):
        raise ValueError("not an encrypted key")


def encrypt(secret: bytes, key: bytes, name: str, *, random_bytes: bytes) -> bytes:
    """Encrypt a secret with AES-GCM. `random_bytes` supplies 28 fresh bytes for the salt and nonce.

    The file `name` is authenticated as associated data, so encrypted files cannot be swapped.
    """
    salt, nonce = random_bytes[:_SALT_SIZE], random_bytes[_SALT_SIZE : _SALT_SIZE + _NONCE_SIZE]
    return _MAGIC + salt + nonce + AESGCM(_derive_key(key, salt)).encrypt(nonce, secret, name.encode())


def decrypt(content: bytes, key: bytes, name: str) -> bytes:
    """Decrypt a secret. Raises WrongUnlockKey if authentication fails."""
    body = content[len(_MAGIC) :]
    salt, nonce, ciphertext = (
        body[:_SALT_SIZE],
        body[_SALT_SIZE : _SALT_SIZE + _NONCE_SIZE],
        body[_SALT_SIZE + _NONCE_SIZE :],
    )
    try:
        return AESGCM(_derive_key(key, salt)).decrypt(nonce, ciphertext, name.encode())
    except InvalidTag, ValueError:
        raise WrongUnlockKey from None


def _derive_key(key: bytes, salt: bytes) -> bytes:
    """Derive the encryption key with HKDF. The input is 256 random bits, so it needs no stretching."""
    return HKDF(algorithm=SHA256(), length=32, salt=salt, info=b"shoal autolock").derive(key)
