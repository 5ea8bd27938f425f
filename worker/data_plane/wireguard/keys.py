"""WireGuard keys: 32-byte X25519 keys, base64-encoded as in wg(8)."""

import base64

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey


def generate_private_key() -> str:
    return base64.b64encode(X25519PrivateKey.generate().private_bytes_raw()).decode()


def derive_public_key(private: str) -> str:
    private_key = X25519PrivateKey.from_private_bytes(decode_key(private))
    return base64.b64encode(private_key.public_key().public_bytes_raw()).decode()


def decode_key(text: str) -> bytes:
    return base64.b64decode(text)
