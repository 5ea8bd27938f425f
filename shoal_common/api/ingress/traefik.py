"""The part of Traefik's static configuration that decides who can reach a service."""

from collections.abc import Mapping

from shoal_common.api.values import Value


class TraefikSettings(Value, frozen=True, kw_only=True):
    """What one Traefik service specifies. The cluster keeps it when that service is removed."""

    service: str = ""
    options: Mapping[str, str] = {}
    """By lowercase name, such as `entrypoints.web.http.middlewares`. Lists are joined with commas."""
    middlewares: Mapping[str, Mapping[str, str]] = {}
    """The middlewares in the service's own labels, and those that its entry points use."""
    unread: str = ""
    """The place that may have further settings, and that managers can't read."""
    is_public: bool = False
    """True if the service publishes port 80 or 443, unlike an internal instance beside it."""

    # Middlewares contain password hashes.
    def __repr__(self) -> str:
        return f"TraefikSettings({self.service})"
