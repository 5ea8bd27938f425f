"""Parser for the secret that holds an ACME external account binding (EAB) key.

ZeroSSL, Google and Sectigo require EAB. CAs and ACME clients use many names for the key ID and HMAC key, and
all of them are accepted.
"""

import re
from base64 import urlsafe_b64decode
from typing import NamedTuple

EAB_KEY_HINT = "expected kid=ID and hmac=KEY on separate lines, with the values provided by the CA"
_ENTRY = re.compile(r"(?<![A-Za-z0-9_-])([A-Za-z0-9_-]+)[\"']?\s*[=:]\s*[\"']?([^\s\"',]+)")
"""Also matches JSON and YAML."""
_KID_ALIASES = frozenset(("kid", "keyid", "eabkid", "eabkeyid"))
_HMAC_ALIASES = frozenset(("hmac", "hmackey", "eabhmac", "eabhmackey", "mackey", "b64mackey"))


class EabKey(NamedTuple):
    kid: str
    key: bytes


def parse_eab_key(data: bytes) -> EabKey:
    """Parse the secret's data. Raises ValueError, whose message never includes key material."""
    parts: dict[str, str] = {}
    # Shoal 1.5.0 stored keys with surrounding text in any encoding.
    for name, value in _ENTRY.findall(data.decode("utf-8-sig", "replace")):
        # lego prefixes its variables with LEGO_.
        normalized = name.lower().replace("_", "").replace("-", "").removeprefix("lego")
        if normalized in _KID_ALIASES:
            parts["kid"] = value
        elif normalized in _HMAC_ALIASES:
            parts["hmac"] = value
    for part in ("kid", "hmac"):
        if part not in parts:
            raise ValueError(f"missing {part}=...; {EAB_KEY_HINT}")
    # Accept both standard and URL-safe base64.
    text = parts["hmac"].rstrip("=").replace("+", "-").replace("/", "_")
    # A length of 4n + 1 is never valid base64.
    if not re.fullmatch(r"[A-Za-z0-9_-]+", text) or len(text) % 4 == 1:
        raise ValueError(f"the HMAC key is not valid base64; {EAB_KEY_HINT}")
    padding = "=" * (-len(text) % 4)
    return EabKey(parts["kid"], urlsafe_b64decode(text + padding))
