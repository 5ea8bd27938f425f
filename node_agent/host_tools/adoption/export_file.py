"""Encrypted export file that contains the old swarm's state and secrets.

shoal-adopt 1              magic and format version
{"by":"passphrase",...}    encryption header
...                        the swarm as encrypted JSON
32 bytes                   SHA-256 of all of the above, to tell corruption from a wrong passphrase
"""

import os
import subprocess
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import IO, Annotated

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt
from msgspec import Meta, Struct

from node_agent.host_tools.adoption.old_swarm import OldSwarm
from shoal_common.api.errors import FailedPrecondition, InvalidArgument

FORMAT_VERSION = 1
SCRYPT_COST = 2**17
"""The scrypt N parameter, which requires 128 MiB of memory. Memory and time scale linearly with it."""
_MAGIC = b"shoal-adopt "
_DIGEST_SIZE = 32


class PassphraseHeader(Struct, frozen=True, kw_only=True, tag="passphrase", tag_field="by"):
    """Header for AES-256-GCM with an scrypt-derived key. The first two lines are associated data."""

    salt: bytes
    nonce: bytes
    n: Annotated[int, Meta(ge=2, le=2**20)]
    r: Annotated[int, Meta(ge=1, le=8)] = 8
    p: Annotated[int, Meta(ge=1, le=4)] = 1

    def derive_cipher(self, passphrase: str) -> AESGCM:
        return AESGCM(
            Scrypt(salt=self.salt, length=32, n=self.n, r=self.r, p=self.p).derive(passphrase.encode())
        )


class AgeHeader(Struct, frozen=True, kw_only=True, tag="age", tag_field="by"):
    """Header for a file that is encrypted to `age` recipients."""


class UnreadableExportError(InvalidArgument):
    """The export file cannot be read or decrypted. The message names the file and suggests a fix."""

    code = "file_unreadable"


class DecryptionKeys(Struct, frozen=True, kw_only=True):
    """Credentials for decrypting an export file."""

    passphrase: Callable[[], str]
    """Called only if a passphrase is needed."""
    identities: Sequence[str] = ()
    """Paths of age identity files."""


# -- writing -------------------------------------------------------------------------------------------------
def encrypt_with_passphrase(swarm: OldSwarm, passphrase: str, *, cost: int = SCRYPT_COST) -> bytes:
    header = PassphraseHeader(salt=os.urandom(16), nonce=os.urandom(12), n=cost)
    preamble = _encode_preamble(header)
    return _append_checksum(
        preamble
        + header.derive_cipher(passphrase).encrypt(header.nonce, msgspec.json.encode(swarm), preamble)
    )


def encrypt_with_age(swarm: OldSwarm, recipients: Sequence[str]) -> bytes:
    """Encrypt the export to the given age recipients.

    Raises InvalidArgument for an invalid recipient, or FailedPrecondition if `age` is not installed.
    """
    flags = _repeat_flag("--recipient", recipients)
    return _append_checksum(
        _encode_preamble(AgeHeader()) + _run_age("--encrypt", *flags, content=msgspec.json.encode(swarm))
    )


# -- reading -------------------------------------------------------------------------------------------------
def read_export(file: IO[bytes]) -> bytes:
    """Read an export file. Stops early if the magic does not match, because the input could be huge or
    endless.
    """
    start = file.read(len(_MAGIC))
    return start + file.read() if start == _MAGIC else start


def decrypt_export(name: str, content: bytes, keys: DecryptionKeys) -> OldSwarm:
    """Verify and decrypt an export file. `name` is used in error messages.

    Raises UnreadableExportError or FailedPrecondition.
    """
    header, ciphertext = _parse_file(name, content)
    if isinstance(header, AgeHeader):
        if not keys.identities:
            raise UnreadableExportError(
                f"{name} is encrypted with an age key. Specify the key file with --identity FILE",
                code="identity_required",
            )
        plaintext = _run_age("--decrypt", *_repeat_flag("--identity", keys.identities), content=ciphertext)
    else:
        # The first two lines are authenticated but not encrypted.
        preamble = content[: -_DIGEST_SIZE - len(ciphertext)]
        try:
            plaintext = header.derive_cipher(keys.passphrase()).decrypt(header.nonce, ciphertext, preamble)
        except InvalidTag as error:
            raise UnreadableExportError(
                f"cannot decrypt {name}: incorrect passphrase", code="wrong_passphrase"
            ) from error
    return msgspec.json.decode(plaintext, type=OldSwarm)


def _parse_file(name: str, content: bytes) -> tuple[PassphraseHeader | AgeHeader, bytes]:
    """Validate a file, and split it into the encryption header and the ciphertext."""
    magic_line, _, rest = content.partition(b"\n")
    if not magic_line.startswith(_MAGIC):
        raise UnreadableExportError(
            f"{name} is not an export file created by `shoal swarm adopt save`", code="unknown_file_format"
        )
    version = magic_line.removeprefix(_MAGIC)
    if version.isdigit() and version != b"%d" % FORMAT_VERSION:
        raise UnreadableExportError(
            f"cannot read {name}: unsupported format version {version[:9].decode()} (expected "
            f"{FORMAT_VERSION}). Use the version of Shoal that created the file",
            code="unsupported_format_version",
            version=version[:9].decode(),
        )
    header_line, _, ciphertext = rest[:-_DIGEST_SIZE].partition(b"\n")
    # Verify the checksum first, so that corruption is not reported as a wrong passphrase.
    if sha256(content[:-_DIGEST_SIZE]).digest() != content[-_DIGEST_SIZE:]:
        raise UnreadableExportError(
            f"{name} is corrupt or truncated. Use another copy, or export the swarm again",
            code="file_corrupt",
        )
    try:
        return msgspec.json.decode(header_line, type=PassphraseHeader | AgeHeader), ciphertext
    except msgspec.MsgspecError as error:
        raise UnreadableExportError(
            f"{name} has an invalid header on line 2: {error}. Export the swarm again",
            code="invalid_file_header",
        ) from error


# -- helpers -------------------------------------------------------------------------------------------------
def _encode_preamble(header: PassphraseHeader | AgeHeader) -> bytes:
    return b"%s%d\n%s\n" % (_MAGIC, FORMAT_VERSION, msgspec.json.encode(header))


def _append_checksum(content: bytes) -> bytes:
    return content + sha256(content).digest()


def _run_age(*args: str, content: bytes) -> bytes:
    """Run `age` and return its output. It may prompt on the terminal for an identity's passphrase."""
    try:
        process = subprocess.run(("age", *args), input=content, capture_output=True, check=False)
    except FileNotFoundError as error:
        raise FailedPrecondition(
            "`age` is not installed. Install it, or use a passphrase",
            code="program_not_installed",
            program="age",
        ) from error
    if process.returncode:
        message = process.stderr.decode(errors="replace").strip().partition("\n")[0]
        raise InvalidArgument(
            message or f"age exited with status {process.returncode}",
            code="program_failed",
            program="age",
        )
    return process.stdout


def _repeat_flag(flag: str, values: Sequence[str]) -> Sequence[str]:
    """Return the arguments that pass `flag` once for each value."""
    return [arg for value in values for arg in (flag, value)]
