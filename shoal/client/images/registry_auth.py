"""Registry credential lookup for the X-Registry-Auth header.

The engine stores no credentials, so every image request must carry them. They come from DOCKER_AUTH_CONFIG,
or else from where `docker login` stores them: a credential helper backed by the system keychain, or
config.json.
"""

import base64
import binascii
import json
from collections.abc import Mapping
from typing import Any
lazy import subprocess

from shoal.client.connection.docker_config import read_config
from shoal.client.context import ClientContext
from shoal.client.errors import CliError
from shoal_common.text import images
from shoal_common.text.registries import HUB, HUB_LOGIN_KEY, HUB_NAMES, normalize_registry

AUTH_CONFIG_ENV = "DOCKER_AUTH_CONFIG"


class CredentialHelperError(CliError):
    """A credential helper is missing, or has failed."""


def load_auth_header(session: ClientContext, image: str) -> str:
    """Return the X-Registry-Auth value for the image's registry, even if there are no credentials.

    As in Docker, a broken credential helper is no error: the image may be public, or have a saved login.
    """
    server = get_auth_server(image)
    if offered := session.offered_logins.get(normalize_registry(server)):
        return offered
    try:
        return encode_auth(load_credentials(session, server))
    except CredentialHelperError as error:
        session.warn_once(f"WARNING: continuing without credentials for {server}: {error.message}")
        return encode_auth({})


def get_auth_server(image: str) -> str:
    """Return the credential store key for the image's registry."""
    try:
        domain = images.parse(image).domain
    except ValueError:  # an image ID, or an invalid name that the daemon will reject
        domain = HUB
    return HUB_LOGIN_KEY if domain == HUB else domain


def load_credentials(session: ClientContext, server: str) -> dict[str, str]:
    """Load the server's credentials. Return an empty dict if there are none."""
    return _find_in_auths(read_env_auth_config(session), server) or load_stored_credentials(
        read_config(session.config_dir), server
    )


def read_env_auth_config(session: ClientContext) -> Mapping[str, Any]:
    """Parse DOCKER_AUTH_CONFIG, which takes precedence over config.json and is typically used in CI."""
    text = session.env.get(AUTH_CONFIG_ENV)
    if not text:
        return {}
    try:
        entries = json.loads(text).get("auths") or {}
        return {"auths": {str(server): dict(entry) for server, entry in entries.items()}}
    except (ValueError, TypeError, AttributeError) as error:
        raise CliError(
            f'cannot parse {AUTH_CONFIG_ENV}: {error}. Expected {{"auths": {{"SERVER": {{"auth": "..."}}}}}}'
        ) from error


def load_stored_credentials(config: Mapping[str, Any], server: str) -> dict[str, str]:
    """Load credentials from the server's helper, else the default store, else config.json."""
    if helper := get_credential_helper(config, server):
        return _load_from_helper(helper, server)
    return _find_in_auths(config, server)


def _find_in_auths(config: Mapping[str, Any], server: str) -> dict[str, str]:
    """Look up a server in the config's `auths`, whose keys can be hostnames or URLs."""
    entry = find_login(config.get("auths") or {}, server)
    return _decode_auth_entry(entry, server) if entry else {}


def find_login(logins: Mapping[str, Mapping[str, str]], server: str) -> Mapping[str, str]:
    """Return the entry with the exact key, or else the first one for the same registry."""
    registry = normalize_server(server)
    others = (key for key in logins if _is_login_key(key) and normalize_server(key) == registry)
    # The Docker CLI leaves an empty entry when a helper holds the credentials.
    return next(filter(None, map(logins.get, (server, registry, *others))), {})


def _is_login_key(key: str) -> bool:
    """Docker's browser login also stores the account's OAuth tokens, which no registry may receive."""
    return bool(extract_host(key)) and not key.endswith(("/access-token", "/refresh-token"))


def load_all_credentials(session: ClientContext) -> dict[str, dict[str, str]]:
    """Load the credentials for all servers, since a build can pull from any of them.

    A failing helper only causes a warning, because the build may not need its credentials.
    """
    config = read_config(session.config_dir)
    servers = {
        *(read_env_auth_config(session).get("auths") or {}),
        *(config.get("auths") or {}),
        *(config.get("credHelpers") or {}),
    }
    # config.json does not list the store's servers, so query the store.
    if store := config.get("credsStore"):
        try:
            servers |= json.loads(run_credential_helper(str(store), "list", "", "all servers") or "{}").keys()
        except (CliError, ValueError, AttributeError) as error:
            session.warn(f"WARNING: continuing without credentials from store {store}: {error}")
    servers = set(filter(_is_login_key, servers))
    by_server = {}
    # Builders prefer a registry's usual key, so it must have the login that a pull would use.
    for server in sorted({*servers, *map(normalize_server, servers)}):
        try:
            if auth := load_credentials(session, server):
                by_server[server] = auth
        except CliError as error:
            session.warn(f"WARNING: continuing without credentials for {server}: {error.message}")
    return by_server


def encode_auth(auth: Mapping[str, Any]) -> str:
    """Encode credentials as base64url JSON for an API header."""
    return base64.urlsafe_b64encode(json.dumps(auth, separators=(",", ":")).encode()).decode()


def get_credential_helper(config: Mapping[str, Any], server: str) -> str:
    """Return NAME for the server's docker-credential-NAME helper, or an empty string."""
    return str((config.get("credHelpers") or {}).get(server) or config.get("credsStore") or "")


def normalize_server(name: str) -> str:
    """Normalize a server name to its credential store key. All Docker Hub aliases share one key."""
    server = extract_host(name)
    if server in ("", *HUB_NAMES):
        return HUB_LOGIN_KEY
    return server


def extract_host(server: str) -> str:
    """Return the host part of a server name or URL."""
    return server.removeprefix("https://").removeprefix("http://").partition("/")[0]


def _decode_auth_entry(entry: Mapping[str, str], server: str) -> dict[str, str]:
    """Decode an `auths` entry, which has either base64 USER:PASSWORD or separate fields."""
    user, secret = entry.get("username", ""), entry.get("password", "")
    if encoded_pair := entry.get("auth"):
        try:
            pair = base64.b64decode("".join(encoded_pair.split()), validate=True).decode()
        except (binascii.Error, UnicodeDecodeError) as error:
            raise CliError(f"cannot decode the stored credentials for {server}. Log in again") from error
        user, _, secret = pair.rstrip("\0").partition(":")  # old clients appended NUL bytes
    fields = {
        "username": user,
        "password": secret,
        "identitytoken": entry.get("identitytoken", ""),
        "registrytoken": entry.get("registrytoken", ""),
    }
    return {**{field: value for field, value in fields.items() if value}, "serveraddress": server}


def run_credential_helper(name: str, action: str, stdin: str, server: str) -> str:
    """Run a credential helper and return its output, or an empty string if it has no credentials.

    In Docker's helper protocol, the action is an argument, the payload is on stdin and errors go to stdout.
    """
    executable = f"docker-credential-{name}"
    try:
        result = subprocess.run(
            [executable, action], input=stdin, capture_output=True, text=True, timeout=60, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CredentialHelperError(f"cannot run credential helper {executable}: {error}") from error
    if result.returncode == 0:
        return result.stdout
    message = (result.stdout or result.stderr).strip()
    # The protocol's standard message for a missing entry.
    if "credentials not found" in message:
        return ""
    raise CredentialHelperError(f"credential helper {executable} failed for {server}: {message}")


def _load_from_helper(name: str, server: str) -> dict[str, str]:
    """Load a server's credentials from a helper. The username <token> marks an identity token."""
    text = run_credential_helper(name, "get", server, server)
    try:
        response = json.loads(text or "{}")
    except ValueError as error:
        raise CredentialHelperError(
            f"credential helper docker-credential-{name} returned invalid JSON"
        ) from error
    if not response:
        return {}
    if response.get("Username") == "<token>":
        return {"identitytoken": response.get("Secret", ""), "serveraddress": server}
    return {
        "username": response.get("Username", ""),
        "password": response.get("Secret", ""),
        "serveraddress": response.get("ServerURL") or server,
    }
