"""Cluster settings for single sign-on with OpenID Connect (OIDC).

issuer=https://id.example.org,client=shoal,secret=id-key,name=Company
"""

from urllib.parse import urlsplit

from shoal_common.api.specs import Labels
from shoal_common.api.values import Value

OIDC_PROVIDER_LABEL = "io.shoal.sign-in-provider"
"""Cluster label: the OIDC provider, in the format above. Empty if SSO is disabled."""
MAX_PROVIDER_NAME_LENGTH = 40
_EXAMPLE = "expected issuer=https://id.example.org,client=shoal,secret=SECRET"


class OidcSettings(Value, frozen=True, kw_only=True):
    """An OIDC identity provider with which the cluster is registered as a client."""

    issuer: str
    """Issuer URL, the base of the discovery document."""
    client: str
    """Client ID."""
    secret: str = ""
    """Name of the secret that holds the client secret; empty for a public client."""
    name: str
    """Display name, as shown on the sign-in button."""


def oidc_settings_from_labels(labels: Labels) -> OidcSettings | None:
    """Parse the OIDC settings from the cluster labels. Return None if unset. Raises ValueError."""
    setting = labels.get(OIDC_PROVIDER_LABEL, "").strip()
    if not setting:
        return None
    parts: dict[str, str] = {}
    for part in setting.split(","):
        key, equals, value = (text.strip() for text in part.partition("="))
        if key not in ("issuer", "client", "secret", "name") or not equals:
            raise ValueError(f"label {OIDC_PROVIDER_LABEL}: invalid field {part[:80]!r}; {_EXAMPLE}")
        if key in parts:
            raise ValueError(f"label {OIDC_PROVIDER_LABEL}: {key} is specified more than once")
        parts[key] = value
    for key in ("issuer", "client"):
        if not parts.get(key):
            raise ValueError(f"label {OIDC_PROVIDER_LABEL}: missing required field {key}; {_EXAMPLE}")
    issuer = parts["issuer"]
    host = _parse_issuer_host(issuer)
    name = parts.get("name") or host
    if len(name) > MAX_PROVIDER_NAME_LENGTH or not name.isprintable():
        raise ValueError(
            f"label {OIDC_PROVIDER_LABEL}: name must be at most {MAX_PROVIDER_NAME_LENGTH} printable "
            "characters"
        )
    return OidcSettings(issuer=issuer, client=parts["client"], secret=parts.get("secret", ""), name=name)


def _parse_issuer_host(issuer: str) -> str:
    """Return the hostname of an issuer URL. Raises ValueError if the URL is not a valid issuer."""
    try:
        url = urlsplit(issuer)
        host = url.hostname or ""
        is_valid = url.scheme == "https" and bool(host) and not (url.query or url.fragment)
    except ValueError:
        is_valid, host = False, ""
    # HTTPS is required because user passwords and the client secret are sent to the issuer.
    if not is_valid or "@" in issuer:
        raise ValueError(
            f"label {OIDC_PROVIDER_LABEL}: invalid issuer {issuer[:80]!r}: expected an https:// URL that "
            "matches the provider's `issuer` value"
        )
    return host
