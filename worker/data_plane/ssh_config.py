"""The addresses and ports on which the host's SSH server is configured to listen.

Reads OpenSSH's configuration and systemd units directly, because `sshd -T` fails early in a boot, and knows
about neither command-line options nor socket activation.
"""

import getopt
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from worker.data_plane.plan.published_ports import SshListener

_UNIT_DIRECTORIES = (
    "etc/systemd/system",
    "run/systemd/system",
    "run/systemd/generator",
    "usr/lib/systemd/system",
    "lib/systemd/system",
)
"""In order of precedence."""
_SSHD_OPTIONS = "46DdeGiqRrTtVC:c:E:f:g:h:o:p:u:"
_MAX_INCLUDE_DEPTH = 4


def is_installed(root: Path, program: str) -> bool:
    return any(
        (root / directory / program).exists() for directory in ("usr/sbin", "usr/bin", "usr/local/sbin")
    )


def read_socket_listeners(root: Path) -> set[SshListener]:
    """Return what systemd listens on for a socket-activated SSH server."""
    return {
        listener
        for unit in _list_enabled_units(root, "socket")
        for value in _read_unit_setting(root, unit, "ListenStream")
        for listener in _parse_address(f":{value}" if value.isdecimal() else value, ())
    }


def read_service_listeners(root: Path, *, is_port_known: bool) -> set[SshListener]:
    """Return what sshd will listen on when it is started.

    `is_port_known` is True if the server is socket-activated or was seen running. Port 22 is then assumed
    only for a service that starts at boot.
    """
    masks = (root / _UNIT_DIRECTORIES[0] / unit for unit in ("ssh.service", "sshd.service"))
    if not is_installed(root, "sshd"):
        return set()
    commands = [
        command
        for unit in _list_enabled_units(root, "service")
        for command in _read_sshd_arguments(root, unit)
    ]
    if not commands and any(mask.is_char_device() for mask in masks):
        return set()
    default_ports = ("22",) if commands or not is_port_known else ()
    return {
        listener
        for arguments in commands or _read_sshd_arguments(root, "ssh.service") or [[]]
        for listener in _read_sshd_listeners(root, arguments, default_ports)
    }


# -- sshd ----------------------------------------------------------------------------------------------------
def _read_sshd_listeners(
    root: Path, arguments: list[str], default_ports: Sequence[str]
) -> Iterator[SshListener]:
    try:
        options, _ = getopt.gnu_getopt(arguments, _SSHD_OPTIONS)
    except getopt.GetoptError:
        options = []
    config = root / dict(options).get("-f", "/etc/ssh/sshd_config").lstrip("/")
    lines = [*(value for flag, value in options if flag == "-o"), *_read_lines(config)]
    settings = list(_read_settings(root, lines, _MAX_INCLUDE_DEPTH))
    ports = (
        [value for flag, value in options if flag == "-p"]
        or [value for key, value in settings if key == "port"]
        or default_ports
    )
    for address in [value for key, value in settings if key == "listenaddress"] or [""]:
        yield from _parse_address(address, ports)


def _read_settings(root: Path, lines: Sequence[str], depth: int) -> Iterator[tuple[str, str]]:
    """Yield the relevant (keyword, value) pairs of sshd_config lines and of the files that they include."""
    for line in lines:
        if not (match := re.match(r"\s*(port|listenaddress|include)[\s=]+(.+)", line, re.IGNORECASE)):
            continue
        key, values = match[1].lower(), _split_words(match[2])
        if key != "include":
            yield from ((key, value) for value in values[:1])
        elif depth:
            for pattern in values:
                with suppress(ValueError, OSError):
                    for path in root.glob(str(Path("/etc/ssh", pattern)).lstrip("/")):
                        yield from _read_settings(root, _read_lines(path), depth - 1)


def _parse_address(text: str, ports: Sequence[str]) -> list[SshListener]:
    """Parse `HOST[:PORT]`. A hostname counts as all addresses, because it could resolve to any of them."""
    if match := re.fullmatch(r"(?s)(\[.*\]|[^:]*):(\w+)(%.*)?", text):
        text, ports = match[1], (match[2],)
    host = ""
    with suppress(ValueError):
        address = ip_address(text.strip("[]"))
        host = "" if address.is_unspecified else str(address)
    numbers = ("22" if port == "ssh" else port for port in ports)
    return [(host, int(number)) for number in numbers if re.fullmatch("[0-9]{1,5}", number)]


# -- systemd -------------------------------------------------------------------------------------------------
def _list_enabled_units(root: Path, kind: str) -> set[str]:
    wanted = (root / _UNIT_DIRECTORIES[0]).glob(f"*.target.wants/*.{kind}")
    return {link.name for link in wanted if "ssh" in link.name or "dropbear" in link.name}


def _read_sshd_arguments(root: Path, unit: str) -> list[list[str]]:
    """Return the arguments of each sshd that the unit starts."""
    lines = _read_unit_setting(root, unit, "Environment")
    for path in _read_unit_setting(root, unit, "EnvironmentFile"):
        lines += _read_lines(root / path.lstrip("-/"))
    variables = dict(word.split("=", 1) for line in lines for word in _split_words(line) if "=" in word)
    commands = (
        _split_words(re.sub(r"\$\{?(\w+)\}?", lambda match: variables.get(match[1], ""), line))
        for line in _read_unit_setting(root, unit, "ExecStart")
    )
    return [words[1:] for words in commands if words and words[0].endswith("sshd")]


def _read_unit_setting(root: Path, unit: str, key: str) -> list[str]:
    """Return the values of a list setting, after the unit's drop-in files are applied."""
    directories = [root / directory for directory in _UNIT_DIRECTORIES]
    main = next((directory / unit for directory in directories if (directory / unit).exists()), None)
    if main is None or main.is_char_device():  # A masked unit is a link to /dev/null.
        return []
    drop_ins = {
        path.name: path for directory in reversed(directories) for path in directory.glob(f"{unit}.d/*.conf")
    }
    values: list[str] = []
    for path in (main, *(drop_ins[name] for name in sorted(drop_ins))):
        for line in _read_lines(path):
            name, _, value = map(str.strip, line.partition("="))
            if name == key:
                values = [*values, value] if value else []
    return values


def _read_lines(path: Path) -> list[str]:
    try:
        return path.read_text(errors="replace").replace("\\\n", " ").splitlines()
    except OSError:
        return []


def _split_words(line: str) -> list[str]:
    try:
        return shlex.split(line, comments=True)
    except ValueError:
        return line.split()
