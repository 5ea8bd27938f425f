"""`version`: show the versions of the client and of the daemon's components.

The client version is shown even if the daemon is unreachable, because troubleshooting starts with it.
"""

import platform
from typing import Any

from shoal.cli.formatting.json_format import format_compact_json
from shoal.cli.formatting.render import INSPECT_FORMAT, format_page, print_template
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.cli.version import API_VERSION
from shoal.client.connection.client import Json
from shoal.client.errors import CliError
from shoal.client.flags.parser import ParsedArguments
from shoal_common.version import VERSION


def _show_version(session: Session, parsed: ParsedArguments) -> None:
    """Print the client and server versions. A connection error is raised after the client section."""
    output_format = parsed.flags.text("format")
    server_error, server = None, None
    try:
        server = session.client.get("/version")
    except CliError as error:
        server_error = error
    versions = {"Client": get_client_info(), "Server": server}
    if output_format == "json":
        session.print_line(format_compact_json(versions))
    elif output_format:
        print_template(session, output_format, versions, "Versions")
    else:
        session.print_text(_format_versions(versions))
    if server_error:
        raise server_error


def get_client_info() -> dict[str, Any]:
    """Return the client's version information, which `info` also uses."""
    return {
        "Version": VERSION,
        "ApiVersion": API_VERSION,
        "PythonVersion": platform.python_version(),
        "Os": platform.system().lower(),
        # Use Go's architecture names, as Docker does.
        "Arch": {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine()),
    }


def _format_versions(versions: Json) -> str:
    """Format the version report. Tabs are expanded, as in the Docker CLI."""
    client_info, server = versions["Client"], versions["Server"]
    lines = [
        "Client:",
        f" Version:\t   {client_info['Version']}",
        f" API version:\t   {client_info['ApiVersion']}",
        f" Python version:   {client_info['PythonVersion']}",
    ]
    lines.append(f" OS/Arch:\t   {client_info['Os']}/{client_info['Arch']}")
    if server:
        name = (server.get("Platform") or {}).get("Name")
        lines += ["", f"Server: {name}".rstrip() if name else "Server:"]
        for component in server.get("Components") or ():
            lines += _format_component(component)
    return format_page([line.expandtabs(8) for line in lines])


def _format_component(component: Json) -> list[str]:
    """Format one server component: the daemon, its engine or one of the engine's dependencies."""
    details = component.get("Details") or {}
    lines = [f" {component.get('Name', '')}:", f"  Version:\t   {component.get('Version', '')}"]
    if api := details.get("ApiVersion"):
        min_version = details.get("MinAPIVersion")
        lines.append(
            f"  API version:\t   {api}" + (f" (minimum version {min_version})" if min_version else "")
        )
    for field, title in (
        # Docker components report a Go version, and Shoal components a Python version.
        ("GoVersion", "Go version"),
        ("PythonVersion", "Python version"),
        ("GitCommit", "Git commit"),
        ("BuildTime", "Built"),
    ):
        if details.get(field):
            lines.append(f"  {title + ':':<16} {details[field]}")
    if details.get("Os"):
        lines.append(f"  OS/Arch:\t   {details['Os']}/{details.get('Arch', '')}")
    return lines


version = Command(
    "version",
    _show_version,
    help="Show the client and daemon versions",
    flags=(INSPECT_FORMAT,),
    scope="cluster",
)
