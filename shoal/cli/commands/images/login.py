"""Registry commands: `login`, `logout` and `search`.

Credentials are shared with the Docker CLI, so one login applies to both clients. See `credential_store`.
"""

import getpass
import sys

from shoal.cli.formatting.columns import Column, format_description, print_objects
from shoal.cli.formatting.render import FORMAT, NO_TRUNC
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.connection.client import encode_filters
from shoal.client.connection.docker_config import read_config
from shoal.client.errors import CliError
from shoal.client.flags.key_values import FILTER, group_filters
from shoal.client.flags.parser import INT, SWITCH, TEXT, Flag, ParsedArguments
from shoal.client.images import credential_store, registry_auth
from shoal.client.util.files import MAX_LINE_BYTES, decode_file, read_stdin_value
from shoal_common.text.registries import HUB_LOGIN_KEY

COLUMNS = (
    Column("Name", "NAME", lambda result, _: result["name"]),
    Column(
        "Description",
        "DESCRIPTION",
        lambda result, look: format_description(result.get("description", ""), look),
    ),
    Column("StarCount", "STARS", lambda result, _: result.get("star_count", 0)),
    Column("IsOfficial", "OFFICIAL", lambda result, _: "[OK]" if result.get("is_official") else ""),
)


# -- login and logout ----------------------------------------------------------------------------------------
def _login(session: Session, parsed: ParsedArguments) -> None:
    """Log in to a registry through the daemon, whose host may be the only one that can reach it.

    If the registry returns an identity token, the token is stored instead of the password.
    """
    flags = parsed.flags
    server = registry_auth.normalize_server(parsed.args[0] if parsed.args else "")
    _warn_if_overridden(session)
    stored_credentials = registry_auth.load_stored_credentials(read_config(session.config_dir), server)
    # Like the Docker CLI, try stored credentials before prompting.
    if stored_credentials and not flags.has_any("username", "password", "password-stdin"):
        session.print_line("Authenticating with existing credentials...")
        credentials = stored_credentials
    else:
        credentials = {
            "username": flags.text("username") or _prompt(session, "Username"),
            "serveraddress": server,
        }
        credentials["password"] = _read_password(session, parsed)
    # Identity tokens from a credential helper have no username.
    if not credentials.get("username") and not credentials.get("identitytoken"):
        raise CliError("username is required")
    response = session.client.post("/auth", credentials) or {}
    if token := response.get("IdentityToken"):
        credentials = {"username": credentials["username"], "identitytoken": token, "serveraddress": server}
    plaintext_path = credential_store.store_credentials(session.config_dir, server, credentials)
    if plaintext_path:
        session.warn(
            f"WARNING! The password is stored unencrypted in {plaintext_path}. Configure a credential "
            "helper to store it securely."
        )
    session.print_line(response.get("Status") or "Login Succeeded")


def _warn_if_overridden(session: Session) -> None:
    """Warn if credentials in the environment take precedence over stored logins."""
    if session.env.get(registry_auth.AUTH_CONFIG_ENV):
        session.warn(
            f"WARNING: {registry_auth.AUTH_CONFIG_ENV} is set and overrides stored credentials. Unset it to "
            "use the stored credentials."
        )


def _read_password(session: Session, parsed: ParsedArguments) -> str:
    """Read the password from stdin, from --password or from a prompt without echo.

    Raises CliError if a prompt is needed and there is no TTY.
    """
    flags = parsed.flags
    if flags.is_enabled("password-stdin"):
        if "password" in flags:
            raise CliError("--password and --password-stdin are mutually exclusive")
        if not flags.text("username"):
            raise CliError("Must provide --username with --password-stdin")
        # Strip the trailing newline that `echo` adds.
        return read_stdin_value(session.stdin)
    if "password" in flags:
        session.warn("WARNING! Using --password via the CLI is insecure. Use --password-stdin.")
        return flags.text("password")
    if not sys.stdin.isatty():
        raise CliError("cannot prompt for a password: standard input is not a terminal. Use --password-stdin")
    return getpass.getpass("Password: ")


def _prompt(session: Session, label: str) -> str:
    """Prompt for a value on the terminal."""
    if not sys.stdin.isatty():
        raise CliError(
            f"cannot prompt for a {label.lower()}: standard input is not a terminal. Use --{label.lower()}"
        )
    session.out.write(f"{label}: ")
    session.out.flush()
    return decode_file("standard input", session.stdin.readline(MAX_LINE_BYTES)).strip()


def _logout(session: Session, parsed: ParsedArguments) -> None:
    """Remove stored credentials. As in the Docker CLI, succeeds if there are none."""
    server = registry_auth.normalize_server(parsed.args[0] if parsed.args else "")
    _warn_if_overridden(session)
    display_name = "Docker Hub" if server == HUB_LOGIN_KEY else server
    if credential_store.erase_credentials(session.config_dir, server):
        session.print_line(f"Removing login credentials for {display_name}")
    else:
        session.print_line(f"Not logged in to {display_name}")


# -- search --------------------------------------------------------------------------------------------------
def _search(session: Session, parsed: ParsedArguments) -> None:
    """Search Docker Hub and list the results by star count."""
    flags, (term,) = parsed.flags, parsed.args
    query = {
        "term": term,
        **encode_filters(group_filters(flags.get_list("filter"))),
        **({"limit": flags.value("limit")} if "limit" in flags else {}),
    }
    images = (
        session.client.get(
            "/images/search",
            query,
            headers={"X-Registry-Auth": registry_auth.load_auth_header(session, term)},
        )
        or []
    )
    rows = sorted(images, key=lambda image: -image.get("star_count", 0))
    print_objects(
        session, COLUMNS, ("Name", "Description", "StarCount", "IsOfficial"), rows, flags, key="Name"
    )


# -- command definitions -------------------------------------------------------------------------------------
login = Command(
    "login",
    _login,
    help="Log in to a registry",
    arguments="[SERVER]",
    flags=(
        Flag("password", TEXT, "Password or token (visible to other users on this host)", short="p"),
        Flag("password-stdin", SWITCH, "Read the password from standard input"),
        Flag("username", TEXT, "Registry username", short="u"),
    ),
    scope="host",
)
logout = Command(
    "logout", _logout, help="Remove stored credentials for a registry", arguments="[SERVER]", scope="host"
)
search = Command(
    "search",
    _search,
    help="Search Docker Hub for images",
    arguments="TERM",
    flags=(
        Flag("filter", FILTER, "Filter results (e.g. stars=3)", short="f"),
        FORMAT,
        Flag("limit", INT, "Maximum number of results"),
        NO_TRUNC,
    ),
)
