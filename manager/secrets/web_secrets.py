"""Parsers for HTTP ingress secrets: `--web-auth` credentials and `--web-cert` certificates. No I/O."""

import re
from base64 import b64encode
from collections.abc import Iterator
from functools import lru_cache
from hashlib import sha256
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from shoal_common.api.specs import SECOND
from shoal_common.text.decoding import decode_text

_PEM_BEGIN = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----")
_PEM_END = re.compile(rb"-----END ([A-Z0-9 ]+)-----")
_HTPASSWD_HASH = re.compile(r"\$(?:apr1|2[aby]|5|6)\$|\{SHA\}")
"""Matches `htpasswd` password hashes.

These are unsupported: the proxy compares digests of whole headers, which requires the plaintext password.
"""
_DENY_ALL_DIGEST = "none"
"""Placeholder digest that matches no header. An empty list would allow every request."""


def parse_basic_auth(data: bytes) -> tuple[str, ...]:
    """Parse `user:password` lines into SHA-256 digests of the corresponding `Authorization` headers.

    Raises ValueError if the data is invalid.
    """
    lines = [line for line in decode_text(data).splitlines() if line.strip()]
    for number, line in enumerate(lines, 1):
        user, colon, password = line.partition(":")
        if not (user and colon and password):
            raise ValueError(f"entry {number} is not in the form user:password")
        if _HTPASSWD_HASH.match(password):
            raise ValueError(
                f"the password for {user} is hashed. Use the plaintext password (secrets are stored "
                "encrypted)"
            )
    if not lines:
        raise ValueError("expected at least one user:password line")
    return tuple(sha256(b"Basic " + b64encode(line.encode())).hexdigest() for line in lines)


def get_allowed_auth_digests(data: bytes | None) -> tuple[str, ...]:
    """Return the allowed header digests. Fails closed if the secret is missing or invalid."""
    try:
        return (_DENY_ALL_DIGEST,) if data is None else parse_basic_auth(data)
    except ValueError:
        return (_DENY_ALL_DIGEST,)


def _iter_pem_blocks(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the label and the text of each complete block."""
    last_ends = {match[1]: match for match in _PEM_END.finditer(data)}
    position = 0
    while begin := _PEM_BEGIN.search(data, position):
        position = begin.end()
        if (last := last_ends.get(begin[1])) and last.start() > position:
            position = data.index(last[0], position + 1) + len(last[0])
            yield begin[1], data[begin.start() : position]


@lru_cache(maxsize=1024)
def parse_certificate_bundle(data: bytes) -> bytes:
    """Return the PEM chain, leaf first, followed by the private key. Raises ValueError if invalid."""
    keys, chain = [], []
    for label, block in _iter_pem_blocks(data):
        if label.endswith(b"PRIVATE KEY"):
            keys.append(block)
        elif label == b"CERTIFICATE":
            chain.append(block)
    # Multiple keys would be ambiguous.
    if not chain or len(keys) != 1:
        raise ValueError("expected a certificate chain and one private key in PEM format")
    try:
        key = load_pem_private_key(keys[0], None)
        certificates = [x509.load_pem_x509_certificate(block) for block in chain]
    except TypeError as error:
        raise ValueError(
            "the private key is protected by a passphrase. Remove the passphrase (secrets are stored "
            "encrypted)"
        ) from error

    # The leaf is the certificate that matches the key. TLS requires it first, but the file can be in any
    # order.
    public_key = _encode_public_key(key.public_key())
    for block, certificate in zip(chain, certificates, strict=True):
        if _encode_public_key(certificate.public_key()) == public_key:
            intermediates = [other for other in chain if other != block]
            return b"\n".join([block, *intermediates, keys[0], b""])
    raise ValueError("the private key does not match any certificate in the chain")


def _encode_public_key(key: PublicKeyTypes) -> bytes:
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


class CertificateValidity(NamedTuple):
    """A certificate's validity period, in Unix nanoseconds, and the hostnames that it covers."""

    not_before: int
    not_after: int
    names: frozenset[str]

    def covers(self, host: str) -> bool:
        # A wildcard matches exactly one DNS label.
        return host in self.names or f"*.{host.partition('.')[2]}" in self.names


@lru_cache(maxsize=1024)
def parse_certificate_validity(data: bytes) -> CertificateValidity:
    """Return the validity and hostnames of the first (leaf) certificate. Raises ValueError if invalid."""
    leaf = x509.load_pem_x509_certificate(data)
    not_before = int(leaf.not_valid_before_utc.timestamp()) * SECOND
    not_after = int(leaf.not_valid_after_utc.timestamp()) * SECOND
    try:
        extension = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        names = extension.value.get_values_for_type(x509.DNSName)
    except x509.ExtensionNotFound:
        names = []  # browsers do not fall back to the Common Name
    return CertificateValidity(not_before, not_after, frozenset(name.lower() for name in names))
