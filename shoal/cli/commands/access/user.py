"""`shoal user`: manage the credentials of team members.

Invitations give access to the console, client certificates are for the Docker CLI, and tokens are sent in a
header by API clients. Each credential can be revoked individually, for example after a laptop is lost. See
docs/guides/teams.md.
"""

import getpass
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from shoal.cli.cmdutil.simple_command import per_name_command
from shoal.cli.formatting.columns import CellContext, Column, print_objects
from shoal.cli.formatting.render import FORMAT, NO_TRUNC, QUIET
from shoal.cli.framework.command import Command, CommandGroup
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import CliError
from shoal.client.flags.parser import LONG_DURATION, SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.util import humanize
from shoal.client.util.files import read_stdin_value
from shoal.client.util.names import natural_sort_key, short_id
from shoal_common.text.suggestion import Suggestion

SIGN_IN_METHODS = {
    "Passwords": "password",
    "Passkeys": "passkey",
    "Identities": "company account",
    "Invitations": "invited",
}
"""Display name of each sign-in method, keyed by API field."""
CREDENTIAL_KINDS = {
    "Sessions": "session",
    "Passwords": "password",
    "Passkeys": "passkey",
    "Identities": "company account",
    "Invitations": "invitation",
    "Certificates": "certificate",
    "Tokens": "token",
}
CERT_FILES = {"ca.pem": "CA", "cert.pem": "Certificate", "key.pem": "Key"}
"""Response field for each file that the Docker CLI expects in DOCKER_CERT_PATH."""


def _format_teams(user: Json, _: CellContext) -> str:
    return ", ".join(f"{team} ({role})" for team, role in user["Teams"].items()) or "-"


def _format_sign_in_methods(user: Json, _: CellContext) -> str:
    """Format the user's console sign-in methods."""
    methods = [method for field, method in SIGN_IN_METHODS.items() if user.get(field)]
    return ", ".join(methods) or "-"


def _format_expiry(user: Json, _: CellContext) -> str:
    """Return the expiry date of the user's longest-lived certificate."""
    expiry_times = [certificate["ExpiresAt"] for certificate in user.get("Certificates") or ()]
    return max(expiry_times, default="-")[:10]


COLUMNS = (
    Column("Name", "NAME", lambda user, _: user["Name"]),
    Column("Teams", "TEAMS", _format_teams),
    Column("Tokens", "TOKENS", lambda user, _: str(len(user["Tokens"]))),
    Column("Certificates", "CERTIFICATES", lambda user, _: str(len(user.get("Certificates") or ()))),
    Column("Expires", "EXPIRES", _format_expiry),
    Column("SignIn", "SIGN-IN", _format_sign_in_methods),
)
CREDENTIAL_COLUMNS = (
    Column(
        "ID", "ID", lambda credential, look: credential["ID"] if look.no_trunc else short_id(credential["ID"])
    ),
    Column("User", "USER", lambda credential, _: credential["User"]),
    Column("Kind", "KIND", lambda credential, _: credential["Kind"]),
    Column("MadeAt", "MADE AT", lambda credential, _: humanize.truncate_to_seconds(credential["MadeAt"])),
    Column(
        "ExpiresAt",
        "EXPIRES AT",
        lambda credential, _: (
            humanize.truncate_to_seconds(credential["ExpiresAt"]) if credential["ExpiresAt"] else "never"
        ),
    ),
    Column("UsedAt", "LAST USED", lambda credential, _: (credential.get("UsedAt") or "-")[:10]),
    Column("From", "FROM", lambda credential, _: _format_origin(credential)),
)


def _format_origin(credential: Json) -> str:
    """Format a session's browser and address."""
    parts = (credential.get("Browser"), credential.get("Address"))
    return ", ".join(part for part in parts if part) or "-"


# -- listing -------------------------------------------------------------------------------------------------
def _ls(session: Session, parsed: ParsedArguments) -> None:
    users = sorted(session.client.list("/shoal/users"), key=lambda user: natural_sort_key(user["Name"]))
    visible_columns = [column.field for column in COLUMNS]
    print_objects(session, COLUMNS, visible_columns, users, parsed.flags, key="Name")


def _list_credentials(session: Session, parsed: ParsedArguments) -> None:
    """List the credentials of the named users, or of all users. Unknown names are reported last."""
    users = {user["Name"]: user for user in session.client.list("/shoal/users")}
    names = parsed.args or sorted(users, key=natural_sort_key)
    credentials: list[Mapping[str, Any]] = []
    for name in names:
        if name in users:
            credentials += _iter_credentials(users[name])
    visible_columns = [column.field for column in CREDENTIAL_COLUMNS]
    print_objects(session, CREDENTIAL_COLUMNS, visible_columns, credentials, parsed.flags)
    if missing := [name for name in names if name not in users]:
        raise CliError(
            "\n".join(
                f"user {name} is not a member of any team. Run `{Suggestion('user ls')}` to list users"
                for name in missing
            )
        )


def _iter_credentials(user: Json) -> Iterator[Mapping[str, Any]]:
    for field, kind in CREDENTIAL_KINDS.items():
        for credential in user.get(field) or ():
            yield {**credential, "User": user["Name"], "Kind": kind}


# -- console sign-in -----------------------------------------------------------------------------------------
def _invite(session: Session, parsed: ParsedArguments) -> None:
    """Print an invitation link that lets a user set a password."""
    (username,), flags = parsed.args, parsed.flags
    query = {name: flags.value(name) for name in ("team", "role", "expires") if name in flags}
    invitation = session.client.post(f"/shoal/users/{username}/invitation", query=query)
    session.print_line(invitation["Link"])
    # Print the notice to stderr, so that scripts capture only the link.
    expires_at = humanize.truncate_to_seconds(invitation["ExpiresAt"])
    session.warn(f"This single-use link lets anyone sign in as {username}. It expires at {expires_at}")
    session.report_warnings(invitation)


def _set_password(session: Session, parsed: ParsedArguments) -> None:
    """Set a user's password from a prompt or from stdin."""
    (username,) = parsed.args
    if sys.stdin.isatty():
        password = getpass.getpass(f"New password for {username}: ")
        if getpass.getpass("Confirm password: ") != password:
            raise CliError("password not changed: the passwords do not match")
    else:
        # Strip the trailing newline that `echo` adds.
        password = read_stdin_value(session.stdin)
    session.client.post(f"/shoal/users/{username}/password", {"Password": password})
    session.print_line(username)


# -- tokens and certificates ---------------------------------------------------------------------------------
def _create_token(session: Session, parsed: ParsedArguments) -> None:
    """Create and print a token. Only its hash is stored, so it cannot be shown again."""
    (username,), flags = parsed.args, parsed.flags
    team, role, ca_file = flags.text("team"), flags.text("role"), flags.text("ca")
    # Add the user to the team first, because only team members can have tokens.
    if team:
        session.client.request("PUT", f"/shoal/teams/{team}/members/{username}", {"role": role})
    elif role:
        raise CliError("--role requires --team")
    credential = _issue_credential(session, username, "token", flags)
    if ca_file:
        try:
            Path(ca_file).write_text(credential["CA"])
        except OSError as error:
            raise CliError(
                f"token created, but cannot write the CA certificate to {ca_file}: {error.strerror}"
            ) from error
    session.print_line(credential["Token"])


def _create_certificate(session: Session, parsed: ParsedArguments) -> None:
    """Issue a client certificate and write it to a directory that the Docker CLI can use.

    Existing files are not overwritten, because another certificate's key would be lost. The exception is
    --replace with the default directory, because the old certificate is then revoked.
    """
    (username,), flags = parsed.args, parsed.flags
    directory = Path(flags.text("output") or username)
    may_overwrite = flags.is_enabled("replace") and not flags.text("output")
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        existing = [name for name in CERT_FILES if (directory / name).exists()]
        if existing and not may_overwrite:
            raise CliError(
                f"cannot write the certificate: {directory} already contains {', '.join(existing)}. Remove "
                "the existing files, or choose another directory with --output"
            )
        credential = _issue_credential(session, username, "cert", flags, replace=flags.is_enabled("replace"))
        for name, field in CERT_FILES.items():
            # Set the mode before writing, so that the key is never readable by other users.
            (directory / name).touch(mode=0o600)
            (directory / name).write_text(credential[field])
    except OSError as error:
        raise CliError(f"cannot write to {directory}: {error.strerror}") from error
    session.print_line(str(directory))
    _warn_about_existing_certificates(session, username, credential)


def _warn_about_existing_certificates(session: Session, username: str, credential: Json) -> None:
    """Warn that the user's earlier certificates remain valid, and show how to revoke them."""
    existing = [
        f"{short_id(certificate['ID'])} (expires {certificate['ExpiresAt'][:10]})"
        for certificate in credential.get("Others") or ()
    ]
    if existing:
        session.warn(f"Previous certificates for {username} remain valid: {', '.join(existing)}")
        session.warn(
            f"Revoke one with `{Suggestion('user revoke ID')}`, or replace them all with "
            f"`{Suggestion('user cert --replace', username)}`"
        )
    elif credential.get("MayHaveMore"):
        session.warn(f"Any previous certificates for {username} remain valid")
        session.warn(f"Replace them all with `{Suggestion('user cert --replace', username)}`")


def _issue_credential(session: Session, username: str, kind: str, flags: Flags, **query: object) -> Json:
    """Request a new token or certificate. The response includes the CA certificate."""
    if "expires" in flags:
        query = {"expires": flags.value("expires"), **query}
    return session.client.post(f"/shoal/users/{username}/{kind}", query=query)


# -- command definitions -------------------------------------------------------------------------------------
group = CommandGroup(
    "user",
    {
        "cert": Command(
            "cert",
            _create_certificate,
            help="Issue a Docker client certificate for a team member",
            arguments="USER",
            flags=(
                Flag("expires", LONG_DURATION, "Certificate lifetime", default="90d"),
                Flag(
                    "output",
                    TEXT,
                    "Output directory for ca.pem, cert.pem and key.pem (default: the username)",
                    short="o",
                ),
                Flag("replace", SWITCH, "Revoke the user's previous certificates"),
            ),
        ),
        "credentials": Command(
            "credentials",
            _list_credentials,
            help="List sessions, tokens, certificates and other credentials",
            arguments="[USER...]",
            flags=(FORMAT, NO_TRUNC, QUIET),
        ),
        "invite": Command(
            "invite",
            _invite,
            help="Create an invitation link for setting a console password",
            arguments="USER",
            flags=(
                Flag("expires", LONG_DURATION, "Invitation lifetime", default="3d"),
                Flag("role", TEXT, "Role: view, deploy, lead or admin (admin does not require --team)"),
                Flag("team", TEXT, "Add the user to this team first"),
            ),
            revokes="role",
        ),
        "ls": Command("ls", _ls, help="List users", flags=(FORMAT, QUIET), aliases=("list",)),
        "password": Command(
            "password",
            _set_password,
            help="Set a user's console password from a prompt or stdin",
            arguments="USER",
            revokes=True,
        ),
        "revoke": per_name_command(
            "revoke",
            "DELETE /shoal/credentials/{}",
            "Revoke one or more sessions, tokens or certificates",
            arguments="ID [ID...]",
            complete="",
            revokes=True,
        ),
        "rm": per_name_command(
            "rm",
            "DELETE /shoal/users/{}",
            "Remove users from all teams and revoke their credentials",
            arguments="USER [USER...]",
            complete="",
            revokes=True,
        ),
        "token": Command(
            "token",
            _create_token,
            help="Create an API token for a team member",
            arguments="USER",
            flags=(
                Flag("ca", TEXT, "Write the managers' CA certificate to this file"),
                Flag("expires", LONG_DURATION, "Token lifetime (default: no expiry)"),
                Flag("role", TEXT, "Team role: view, deploy, lead or admin (requires --team)"),
                Flag("team", TEXT, "Add the user to this team first"),
            ),
            revokes="role",
        ),
    },
    help="Manage users",
    scope="cluster",
)
