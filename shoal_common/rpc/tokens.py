"""Join tokens in Swarm's format: `SWMTKN-1-<root certificate digest>-<secret>`. No I/O.

A joining node verifies the root CA against the digest before it sends the secret. The secret determines the
node's role.
"""

import hashlib
import hmac

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec import Struct

from shoal_common.api.errors import InvalidArgument

_ALPHABET = "0123456789abcdefghijklmnopqrstuvwxyz"
# Base-36 lengths of 256 and 128 bits.
_DIGEST_LENGTH = 50
_SECRET_LENGTH = 25


class JoinToken(Struct, frozen=True):
    digest: str
    """SHA-256 of the DER-encoded root certificate, as 50 base-36 characters."""
    secret: str

    def __str__(self) -> str:
        return f"SWMTKN-1-{self.digest}-{self.secret}"


def base36(number: int, width: int) -> str:
    digits = []
    for _ in range(width):
        number, digit = divmod(number, 36)
        digits.append(_ALPHABET[digit])
    return "".join(reversed(digits))


def ca_digest(root_pem: str) -> str:
    """Return the token digest of a root certificate, or of the first one in a PEM bundle."""
    der = x509.load_pem_x509_certificate(root_pem.encode()).public_bytes(Encoding.DER)
    return base36(int.from_bytes(hashlib.sha256(der).digest(), "big"), _DIGEST_LENGTH)


def rebind_token_to_root(token: str, root_pem: str) -> str:
    """Return a join token with the same secret and the digest of `root_pem`."""
    return str(JoinToken(ca_digest(root_pem), token.rpartition("-")[2]))


def find_token_root(token: JoinToken, bundle_pem: str) -> str | None:
    """Return the root in the PEM bundle that matches the token's digest, or None."""
    footer = "-----END CERTIFICATE-----\n"
    for block in bundle_pem.split(footer)[:-1]:
        try:
            if ca_digest(block + footer) == token.digest:
                return block + footer
        except ValueError:
            continue
    return None


def encode_token_secret(random_bytes: bytes) -> str:
    """Encode 16 random bytes as a token secret."""
    return base36(int.from_bytes(random_bytes[:16], "big"), _SECRET_LENGTH)


def parse_join_token(text: str) -> JoinToken:
    """Parse a join token. Raises InvalidArgument, whose message never includes the secret."""
    parts = text.strip().split("-")
    if len(parts) != 4 or parts[0] != "SWMTKN" or parts[1] != "1":
        raise InvalidArgument(
            "invalid join token: expected SWMTKN-1-<digest>-<secret>. A valid join token is necessary to "
            "join this cluster. Run `shoal swarm join-token worker` on a manager to get the token",
            code="invalid_join_token",
            reason="malformed",
        )
    digest, secret = parts[2], parts[3]
    if (
        len(digest) != _DIGEST_LENGTH
        or len(secret) != _SECRET_LENGTH
        or set(digest + secret) - set(_ALPHABET)
    ):
        raise InvalidArgument(
            "invalid join token: the token is truncated or corrupt. Run `shoal swarm join-token worker` on "
            "a manager to get the token",
            code="invalid_join_token",
            reason="corrupted",
        )
    return JoinToken(digest, secret)


def matches_token_secret(secret: str, token: str) -> bool:
    """Compare `secret` with the token's secret in constant time."""
    return bool(token) and hmac.compare_digest(secret.encode(), token.rsplit("-", 1)[-1].encode())
