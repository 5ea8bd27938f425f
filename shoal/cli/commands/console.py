"""`shoal console`: serves the web console locally.

This process serves the page and proxies its requests to the daemon, so the daemon needs no web server. The
printed URL contains a token that authenticates one browser. Listening on a non-loopback address requires TLS.
"""

import os
import re
import secrets
import socket
import sys
import time
import webbrowser
from collections.abc import Mapping
lazy import asyncio
lazy import ssl

from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.connection.client import check_manager_usable, fetch_swarm_info
from shoal.client.errors import CliError
from shoal.client.flags.parser import SWITCH, TEXT, UINT, Flag, Flags, ParsedArguments
from shoal.client.images import registry_auth
lazy from shoal.console.api_client import DaemonClient
lazy from shoal.console.auth.local import ConsoleSettings
lazy from shoal.console.guards import LOOPBACK_HOSTS, AccessGuard
lazy from shoal.console.server import serve

DEFAULT_PORT = 7380
"""Tried first so that bookmarks and `ssh -L` keep working. If it is in use, an ephemeral port is chosen."""
DEFAULT_LISTEN_ADDRESS = "127.0.0.1"


def _console(session: Session, parsed: ParsedArguments) -> None:
    """Serve the console until Ctrl-C.

    Once the port is bound, print the URL and, on a desktop, open a browser. Other users can read a
    browser's command line, so it gets no token, and signs in with a pairing code.
    """
    flags = parsed.flags
    listen, tls = flags.text("listen", DEFAULT_LISTEN_ADDRESS), _load_tls_context(flags)
    check_listen_address(listen, has_tls=tls is not None)
    # Port 0 selects an ephemeral port.
    ports = (int(flags.value("port")),) if "port" in flags else (DEFAULT_PORT, 0)
    swarm = fetch_swarm_info(session.client)
    if not swarm.get("ControlAvailable"):
        check_manager_usable(session.client, swarm)
        raise CliError(
            "cannot start the console: this node is not a swarm manager. Connect to a manager, for example "
            "with `shoal -H ssh://m1 console`"
        )
    guards = AccessGuard(
        lambda: secrets.token_urlsafe(24), allowed_hosts=LOOPBACK_HOSTS | {listen}, tls=tls is not None
    )

    def begun(port: int) -> None:
        origin = format_origin(listen, port, has_tls=tls is not None, hostname=socket.gethostname())
        session.print_line(f"Console running at {origin}/?token={guards.issue_token()}")
        session.print_line("This URL is valid for one browser only. Press Ctrl-C to stop the console.")
        opens_browser = not flags.is_enabled("no-browser") and has_desktop(session.env, sys.platform)
        if opens_browser:
            session.print_line(f"In the browser that opens, enter {guards.issue_code(now=time.monotonic())}.")
        # A script may be waiting to read the URL.
        session.flush()
        if opens_browser:
            webbrowser.open(origin)

    def credentials(image: str) -> str:
        return registry_auth.load_auth_header(session, image)

    try:
        settings = ConsoleSettings(
            listen=listen,
            ports=ports,
            read_only=flags.is_enabled("read-only"),
            tls=tls,
            credentials=credentials,
            session=session,
            swarm=swarm["Cluster"]["ID"],
        )
        # Exit when stdout's reader disappears, for example because the SSH session dropped.
        asyncio.run(
            serve(
                DaemonClient(session.endpoint),
                guards,
                settings,
                on_listening=begun,
                output_fd=session.out.fileno(),
            )
        )
    except KeyboardInterrupt:
        session.print_line()
    except OSError as error:
        # Negative codes are not errno values, but resolver errors such as an unknown hostname.
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
        raise CliError(
            f"cannot listen on {listen}, port {ports[0]}: {reason}. Use --listen or --port to choose a "
            "different address or port"
        ) from error


def check_listen_address(listen: str, *, has_tls: bool) -> None:
    """Raise CliError if the console would be exposed to other hosts without TLS.

    Its session cookie grants control of the swarm and could be intercepted.
    """
    if has_tls or re.fullmatch(r"localhost|::1|127(\.\d{1,3}){3}", listen):
        return
    raise CliError(
        f"--listen {listen} requires TLS: other hosts could intercept the console's session cookie. Add "
        "--cert and --key, or omit --listen and forward the port with `ssh -L "
        f"{DEFAULT_PORT}:{DEFAULT_LISTEN_ADDRESS}:{DEFAULT_PORT}`"
    )


def format_origin(listen: str, port: int, *, has_tls: bool, hostname: str) -> str:
    """Return the console's origin. A wildcard listen address is replaced with the hostname."""
    name = f"[{listen}]" if ":" in listen else listen
    if listen in {"0.0.0.0", "::", ""}:
        name = hostname
    return f"{'https' if has_tls else 'http'}://{name}:{port}"


def has_desktop(env: Mapping[str, str], platform: str) -> bool:
    """Return True if a graphical browser can be opened.

    Without a desktop, `webbrowser` would launch a text browser that takes over the terminal.
    """
    return platform == "darwin" or any(map(env.get, ("DISPLAY", "WAYLAND_DISPLAY")))


def _load_tls_context(flags: Flags) -> ssl.SSLContext | None:
    """Load --cert and --key, or return None if unset. Raises CliError if they are unusable."""
    cert, key = flags.text("cert"), flags.text("key")
    if not cert and not key:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(cert, key or None)
    except (OSError, ssl.SSLError) as error:
        raise CliError(f"cannot use --cert {cert!r} with --key {key!r}: {error.strerror or error}") from error
    return context


console = Command(
    "console",
    _console,
    help="Open the web console",
    flags=(
        Flag("cert", TEXT, "TLS certificate file for serving HTTPS", complete="file"),
        Flag("key", TEXT, "Private key file for --cert", complete="file"),
        Flag(
            "listen",
            TEXT,
            "Listen address (non-loopback addresses require --cert)",
            default=f'"{DEFAULT_LISTEN_ADDRESS}"',
        ),
        Flag("no-browser", SWITCH, "Print the URL without opening a browser"),
        Flag("port", UINT, "Port to listen on", default=str(DEFAULT_PORT)),
        Flag("read-only", SWITCH, "Run the console in read-only mode"),
    ),
    scope="cluster",
)
