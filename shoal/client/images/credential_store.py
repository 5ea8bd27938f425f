"""Store and erase registry credentials, using a credential helper or Docker's config.json.

`shoal login` and `docker login` therefore share credentials. `registry_auth` reads them.
"""

import base64
import json
import os
from collections.abc import Mapping
from os import PathLike
from typing import Any

from shoal.client.connection.docker_config import config_path, read_config
from shoal.client.errors import CliError
from shoal.client.images import registry_auth
from shoal.client.util.files import open_output_file


def store_credentials(config_dir: str | PathLike[str], server: str, credentials: Mapping[str, str]) -> str:
    """Store credentials. Return the path of the plaintext file, or an empty string if a helper was used.

    Helpers have no token field, so a token is stored as the password of the user <token>, as in the Docker
    CLI.
    """
    config = read_config(config_dir)
    user, token = credentials.get("username", ""), credentials.get("identitytoken", "")
    if helper := registry_auth.get_credential_helper(config, server):
        secret = {
            "ServerURL": server,
            "Username": "<token>" if token else user,
            "Secret": token or credentials.get("password", ""),
        }
        registry_auth.run_credential_helper(helper, "store", json.dumps(secret), server)
        return ""
    # A token makes the password unnecessary, so do not store it.
    password = "" if token else credentials.get("password", "")
    entry = {"auth": base64.b64encode(f"{user}:{password}".encode()).decode()}
    if token:
        entry["identitytoken"] = token
    return _write_config(config_dir, {**config, "auths": {**(config.get("auths") or {}), server: entry}})


def erase_credentials(config_dir: str | PathLike[str], server: str) -> bool:
    """Erase a server's credentials. Return False if there were none.

    Entries are matched by host, because legacy entries are keyed by URL.
    """
    config = read_config(config_dir)
    if not registry_auth.load_stored_credentials(config, server):
        return False
    if helper := registry_auth.get_credential_helper(config, server):
        registry_auth.run_credential_helper(helper, "erase", server, server)
    # The file may still hold an entry that predates the helper.
    entries = {
        name: entry
        for name, entry in (config.get("auths") or {}).items()
        if registry_auth.normalize_server(name) != registry_auth.normalize_server(server)
    }
    if entries != (config.get("auths") or {}):
        _write_config(config_dir, {**config, "auths": entries})
    return True


def _write_config(config_dir: str | PathLike[str], config: Mapping[str, Any]) -> str:
    """Write config.json, preserving unknown fields, and return its path."""
    path = config_path(config_dir)
    try:
        os.makedirs(config_dir, mode=0o700, exist_ok=True)
        with open_output_file(path) as file:
            # Indent with tabs, like the Docker CLI.
            file.write(json.dumps(config, indent="\t").encode())
    except OSError as error:
        raise CliError(f"cannot save credentials to {path}: {error.strerror or error}") from error
    return path
