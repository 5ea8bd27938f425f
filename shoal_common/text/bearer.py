"""Recognizes team tokens in `Authorization` headers. Clients import this module at startup."""

import re

_TEAM_TOKEN = r"[0-9a-z]{1,25}"


def parse_bearer_token(authorization: str) -> str:
    """Return the token in an `Authorization` header, or "" if it has another scheme."""
    scheme, _, token = authorization.strip().partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def is_team_token(token: str) -> bool:
    """Return True if the token has the form of a team token, or of a truncated one.

    Any other token is meant for a reverse proxy in front of the daemon.
    """
    return re.fullmatch(_TEAM_TOKEN, token) is not None
