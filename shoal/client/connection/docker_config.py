"""Access to Docker's config.json, which holds credentials and defaults for both CLIs.

Sharing the file gives users one set of logins, proxies and table formats. `Flag.config_key` names the keys
that supply flag defaults. Shoal writes only credentials to it; see `credential_store`.
"""

import os
from collections.abc import Container, Mapping
from os import PathLike
from typing import Any
lazy import csv
lazy import json

from shoal.client.errors import CliError
from shoal_common.text.bearer import is_team_token
from shoal_common.text.decoding import decode_text

PROXY_CONFIG_KEYS = {
    "ALL_PROXY": "allProxy",
    "FTP_PROXY": "ftpProxy",
    "HTTP_PROXY": "httpProxy",
    "HTTPS_PROXY": "httpsProxy",
    "NO_PROXY": "noProxy",
}
"""Maps proxy environment variables to their config.json keys."""

CUSTOM_HEADERS_ENV = "DOCKER_CUSTOM_HEADERS"


def config_path(config_dir: str | PathLike[str]) -> str:
    return os.path.join(config_dir, "config.json")


def read_config(config_dir: str | PathLike[str]) -> Mapping[str, Any]:
    """Read config.json. Return an empty mapping if it is missing; raise CliError if it is unreadable."""
    path = config_path(config_dir)
    try:
        with open(path, "rb") as file:
            content = decode_text(file.read())
        config = json.loads(content) if content.strip() else {}  # the Docker CLI accepts an empty file
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise CliError(f"cannot read {path}: {error}") from error
    return config if isinstance(config, dict) else {}


def resolve_custom_headers(config: Mapping[str, Any], env: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Return the custom HTTP headers to send with every request.

    DOCKER_CUSTOM_HEADERS replaces `HttpHeaders` from the config, and SHOAL_TOKEN sets `Authorization`.
    Raises CliError if either variable is malformed.
    """
    headers = _parse_headers(env.get(CUSTOM_HEADERS_ENV, ""))
    if headers is None:
        headers = [(str(name), str(value)) for name, value in (config.get("HttpHeaders") or {}).items()]
    if token := env.get("SHOAL_TOKEN", "").strip():
        if not is_team_token(token):  # the administrator's socket would ignore it
            raise CliError(
                "invalid value for SHOAL_TOKEN: expected the 25 lowercase letters and digits that `shoal "
                f"user token` prints. To send a proxy's token, use {CUSTOM_HEADERS_ENV}"
            )
        headers = [header for header in headers if header[0].lower() != "authorization"]
        headers.append(("Authorization", f"Bearer {token}"))
    sanitized = []
    for name, value in headers:
        # A newline would inject another header.
        one_line = " ".join(value.split())
        sanitized.append((name, one_line.encode().decode("latin-1")))  # UTF-8 on the wire
    return tuple(sanitized)


def _parse_headers(text: str) -> list[tuple[str, str]] | None:
    """Parse comma-separated NAME=VALUE headers. Return None if `text` is empty.

    Entries that contain a comma must be quoted.
    """
    if not text:
        return None
    headers = []
    for row in csv.reader([" ".join(text.split())], skipinitialspace=True):
        for entry in row:
            name, equals, value = entry.partition("=")
            if not name.strip() or not equals:
                raise CliError(
                    f"invalid value for {CUSTOM_HEADERS_ENV}: expected NAME=VALUE, such as "
                    "'Authorization=Bearer TOKEN'"
                )
            headers.append((name.strip(), value))
    return headers


def build_proxy_env(config: Mapping[str, Any], daemon: str, exclude: Container[str]) -> dict[str, str]:
    """Return the proxy environment for containers and builds on `daemon`, omitting names in `exclude`.

    Each variable is set in both upper and lower case, because some tools only read the lowercase form.
    """
    by_daemon = config.get("proxies") or {}
    settings = by_daemon.get(daemon) or by_daemon.get("default") or {}
    variables: dict[str, str] = {}
    for name, config_key in PROXY_CONFIG_KEYS.items():
        if value := settings.get(config_key):
            variables |= {name: str(value), name.lower(): str(value)}
    return {name: value for name, value in variables.items() if name not in exclude}
