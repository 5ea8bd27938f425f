"""Public-key file encryption in the age format (age-encryption.org), compatible with the `age` tool."""

import io
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO

lazy import pyrage

from shoal_common.api.errors import InvalidArgument
from shoal_common.text.decoding import NotUtf8, decode_text

MAGIC = b"age-encryption.org/"


def parse_recipients(text: str) -> list[Any]:
    """Parse age (`age1...`) or SSH public keys, one per line.

    Lines that start with # are comments. Raises ValueError.
    """
    keys = []
    for line in _parse_key_lines(text):
        key_type = pyrage.ssh if line.startswith("ssh-") else pyrage.x25519
        try:
            keys.append(key_type.Recipient.from_str(line))
        except pyrage.RecipientError as error:
            raise ValueError(
                # Truncate the line, which could be a private key.
                f"invalid public key {line[:12]}...: expected a key that starts with age1, ssh-ed25519 or "
                "ssh-rsa"
            ) from error
    if not keys:
        raise ValueError("no public key found")
    return keys


def parse_identities(text: str) -> list[Any]:
    """Parse the private keys in an `age-keygen` key file. Raises ValueError."""
    try:
        return [pyrage.x25519.Identity.from_str(line) for line in _parse_key_lines(text)]
    except pyrage.IdentityError:
        raise ValueError("invalid age identity: expected a key that starts with AGE-SECRET-KEY-1") from None


def generate_identity() -> str:
    return str(pyrage.x25519.Identity.generate())


def derive_recipient(identity: str) -> str:
    """Return the public key of an age identity. Raises InvalidArgument."""
    try:
        (key,) = parse_identities(identity)
    except ValueError:
        raise InvalidArgument("the key is not a valid age identity", code="invalid_private_key") from None
    return str(key.to_public())


def encrypt_stream(chunks: Iterable[bytes], output: BinaryIO, keys: Sequence[Any]) -> None:
    """Encrypt the chunks to `output`. Any one of the recipients in `keys` can decrypt the result."""
    pyrage.encrypt_io(_ChunkReader(iter(chunks)), output, keys)


def decrypt_with_key_files(ciphertext: bytes, key_files: Sequence[Path]) -> bytes:
    """Decrypt `ciphertext` with the private keys in `key_files`. Raises InvalidArgument or OSError."""
    keys: list[Any] = []
    for path in key_files:
        with path.open("rb") as file:
            key_data = file.read(1 << 20)  # more is not a key
        try:
            # Like `age`, accept SSH private keys.
            if key_data.startswith(b"-----BEGIN"):
                keys.append(pyrage.ssh.Identity.from_buffer(key_data))
            else:
                lines = _parse_key_lines(decode_text(key_data))
                keys += [pyrage.x25519.Identity.from_str(line) for line in lines]
        except (pyrage.IdentityError, NotUtf8) as error:
            raise InvalidArgument(
                f"{path} does not contain a valid age or SSH private key: {error}",
                code="invalid_private_key",
                path=str(path),
            ) from error
    return decrypt(ciphertext, keys)


def decrypt(ciphertext: bytes, keys: Sequence[Any]) -> bytes:
    """Decrypt `ciphertext` with parsed identities. Raises InvalidArgument."""
    try:
        plaintext: bytes = pyrage.decrypt(ciphertext, keys)
    except pyrage.DecryptError as error:
        raise InvalidArgument(
            f"cannot decrypt with the specified key: {error}", code="decryption_failed"
        ) from error
    return plaintext


def _parse_key_lines(text: str) -> list[str]:
    return [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("#")]


class _ChunkReader(io.RawIOBase):
    """Adapts an iterator of chunks to a non-seekable file object."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._pending = b""

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        # Skip empty chunks, which the caller would mistake for EOF.
        while not self._pending:
            chunk = next(self._chunks, None)
            if chunk is None:
                return b""
            self._pending = chunk
        end = len(self._pending) if size < 0 else size
        content, self._pending = self._pending[:end], self._pending[end:]
        return content
