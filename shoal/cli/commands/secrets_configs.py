"""`shoal secret` and `shoal config`: manage named files that are distributed to tasks.

One function builds both command groups. They differ in three ways: secret data is never displayed, a secret
can be stored by an external driver, and `config create` always requires a file.
"""

import base64
from collections.abc import Sequence
from typing import Any

from shoal.cli.cmdutil.inspection import INSPECT_FLAGS, inspect_each
from shoal.cli.cmdutil.simple_command import per_name_command
from shoal.cli.formatting.render import (
    QUIET,
    Listing,
    Row,
    format_page,
    get_output_format,
    make_format_flag,
    print_listing,
)
from shoal.cli.framework.command import Command, CommandGroup, LazyCommand
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import CliError
from shoal.client.flags import values
from shoal.client.flags.key_values import FILTER, LABELS, group_filters
from shoal.client.flags.parser import SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.util import humanize
from shoal.client.util.files import read_path
from shoal.client.util.names import natural_sort_key
lazy from stack_specs.syntax.encrypted_files import detect_encryption_tool
lazy from stack_specs.syntax.limits import FileTooLarge, describe_data_limit, read_limited

TEMPLATE_DRIVER_FLAG = Flag("template-driver", TEXT, "Template driver")


def read_payload(session: Session, kind: str, path: str) -> bytes:
    """Read a file, or stdin if `path` is "-". The data may be binary, such as a keystore.

    Warns if another tool encrypted the content, which is easy to miss and rarely intended.
    """
    try:
        data = read_limited(session.stdin) if path == "-" else read_path(path)
    except FileTooLarge:
        name = "standard input" if path == "-" else path
        raise CliError(f"{name} is too large: {describe_data_limit(kind)}") from None
    except OSError as error:
        raise CliError(f"error reading {kind} content from {path}: {error.strerror or error}") from error
    if tool := detect_encryption_tool(data):
        session.warn(
            f"the content is encrypted with {tool} and will be passed to containers without being decrypted"
        )
    return data


def get_old_versions(item: Json) -> dict[str, int]:
    """Return the versions of the services that a rollback has left with older data, by service name."""
    return (item.get("Shoal") or {}).get("OldVersions") or {}


# -- command definitions -------------------------------------------------------------------------------------
def _make_command_group(kind: str) -> CommandGroup:
    """Build the command group for `kind` ("secret" or "config")."""
    is_secret, name, plural = kind == "secret", kind.upper(), f"{kind}s"
    # Only secrets support external drivers.
    headers = {
        "ID": "ID",
        "Name": "NAME",
        **({"Driver": "DRIVER"} if is_secret else {}),
        "CreatedAt": "CREATED",
        "UpdatedAt": "UPDATED",
    }
    listing = Listing({**headers, "Labels": "LABELS"}, tuple(headers))

    def create(session: Session, parsed: ParsedArguments) -> None:
        session.print_line(
            session.client.post(f"/{plural}/create", _build_create_request(session, kind, parsed))["ID"]
        )

    def ls(session: Session, parsed: ParsedArguments) -> None:
        items = session.client.list(f"/{plural}", group_filters(parsed.flags.get_list("filter")))
        show_listing(session, listing, items, parsed.flags)
        for item in () if parsed.flags.is_enabled("quiet") else items:
            for service, version in get_old_versions(item).items():
                session.warn_once(
                    f"{service} was rolled back to version {version} of {kind} {item['Spec']['Name']}. "
                    f"The latest version is {item['Shoal']['DataVersion']}"
                )

    def inspect(session: Session, parsed: ParsedArguments) -> None:
        def fetch(name_or_id: str) -> Json:
            return session.client.get(f"/{plural}/{name_or_id}")

        inspect_each(
            session,
            parsed,
            fetch,
            kind=kind.capitalize(),
            pretty=lambda item: format_secret_or_config(item, is_secret=is_secret),
        )

    driver_flags = (Flag("driver", TEXT, "External secret driver", short="d"),) if is_secret else ()
    filter_flag = Flag(
        "filter", FILTER, f"Filter {plural} (e.g. name={'key' if is_secret else 'nginx'})", short="f"
    )
    return CommandGroup(
        kind,
        {
            "create": Command(
                "create",
                create,
                help=f"Create a {kind} from a file or standard input",
                arguments=f"{name} [file|-]" if is_secret else f"{name} file|-",
                flags=(
                    *driver_flags,
                    Flag("label", LABELS, f"Labels to set on the {kind}", short="l"),
                    TEMPLATE_DRIVER_FLAG,
                ),
            ),
            "inspect": Command(
                "inspect",
                inspect,
                help=f"Show details of one or more {plural}{', excluding their data' if is_secret else ''}",
                arguments=f"{name} [{name}...]",
                flags=INSPECT_FLAGS,
                complete=kind,
            ),
            "ls": Command(
                "ls",
                ls,
                help=f"List {plural}",
                flags=(filter_flag, make_format_flag(f"{kind}Format"), QUIET),
                aliases=("list",),
            ),
            "rm": per_name_command(
                "rm",
                f"DELETE /{plural}/{{}}",
                f"Remove one or more {plural}",
                {
                    Flag(
                        "force", SWITCH, f"Remove a {kind} even if a stack revision uses it", short="f"
                    ): "force"
                },
                arguments=f"{name} [{name}...]",
                aliases=("remove",),
                complete=kind,
                revokes=True,
            ),
            # The Docker CLI has no `update` or `versions`, because its secrets are immutable.
            "update": LazyCommand(
                "shoal.cli.commands.secret_versions",
                f"update_{kind}",
                f"Update a {kind}'s data for all services that use it",
            ),
            "versions": LazyCommand(
                "shoal.cli.commands.secret_versions",
                f"{kind}_versions",
                f"List a {kind}'s versions and the services that use them",
            ),
        },
        help=f"Manage {plural}",
        # In other tools, `config` shows the application's settings.
        usage_hint="" if is_secret else "For the Compose project's configuration, run `<project config>`",
        scope="cluster",
    )


# -- create --------------------------------------------------------------------------------------------------
def _build_create_request(session: Session, kind: str, parsed: ParsedArguments) -> dict[str, Any]:
    """Build the request body that creates a secret or config."""
    flags, (name, *files) = parsed.flags, parsed.args
    request: dict[str, Any] = {"Name": name, "Labels": dict(values.parse_key_values(flags.get_list("label")))}
    # With an external driver, the cluster stores only the name.
    if kind == "secret" and flags.text("driver"):
        if files:
            raise CliError("When using secret driver secret data must be empty")
        request["Driver"] = {"Name": flags.text("driver")}
    elif not files:
        raise CliError('secret file is required. Specify a path, or "-" for standard input')
    else:
        request["Data"] = base64.b64encode(read_payload(session, kind, files[0])).decode()
    if flags.text("template-driver"):
        request["Templating"] = {"Name": flags.text("template-driver")}
    return request


# -- output --------------------------------------------------------------------------------------------------
def show_listing(session: Session, listing: Listing, objects: Sequence[Json], flags: Flags) -> None:
    """Print a table of secrets or configs, sorted by name."""
    now = humanize.utc_now()
    rows = []
    for item in sorted(objects, key=lambda item: natural_sort_key(item["Spec"]["Name"])):
        labels = item["Spec"].get("Labels") or {}
        row: Row = {
            "ID": item["ID"],
            "Name": item["Spec"]["Name"],
            "CreatedAt": humanize.format_time_ago(item["CreatedAt"], now=now),
            "UpdatedAt": humanize.format_time_ago(item["UpdatedAt"], now=now),
            "Labels": ",".join(f"{key}={value}" for key, value in sorted(labels.items())),
            # The default argument binds this row's labels, avoiding late binding.
            "Label": lambda key, labels=labels: labels.get(key, ""),
        }
        if "Driver" in listing.headers:
            row = {**row, "Driver": (item["Spec"].get("Driver") or {}).get("Name") or ""}
        rows.append(row)
    print_listing(session, listing, rows, get_output_format(flags), quiet=flags.is_enabled("quiet"))


def format_secret_or_config(item: Json, *, is_secret: bool) -> str:
    """Format a secret or config for --pretty. Includes the data for configs only."""
    spec = item["Spec"]
    lines = [f"ID:\t\t\t{item['ID']}", f"Name:\t\t\t{spec['Name']}"]
    if labels := spec.get("Labels"):
        lines += [
            "Labels:",
            *(f" - {key}={value}" if value else f" - {key}" for key, value in sorted(labels.items())),
        ]
    if is_secret:
        lines.append(f"Driver:\t\t\t{(spec.get('Driver') or {}).get('Name') or ''}".rstrip())
    lines += [
        f"Created at:\t\t{humanize.format_go_time(item['CreatedAt'])}",
        f"Updated at:\t\t{humanize.format_go_time(item['UpdatedAt'])}",
    ]
    # Docker daemons don't report a data version.
    if data_version := (item.get("Shoal") or {}).get("DataVersion"):
        lines.append(f"Data version:\t\t{data_version}")
        lines += (f" - {name} uses version {old}" for name, old in get_old_versions(item).items())
    if not is_secret:
        lines += ["Data:", *base64.b64decode(spec.get("Data") or "").decode("utf-8", "replace").split("\n")]
    return format_page(lines)


secret, config = _make_command_group("secret"), _make_command_group("config")
