"""Which process is a daemon, and whose settings the host is looked at by."""

import pytest

from node_agent.config import Config
from node_agent.host_tools.find_daemon import (
    DaemonNotInspectable,
    DaemonProcess,
    format_daemon_command,
    parse_daemon_flags,
    resolve_config,
)

ELSEWHERE = Config(
    data_root="/srv/shoal",
    exec_root="/run/s2",
    hosts=("unix:///run/s2/api.sock", "tcp://127.0.0.1:2375"),
    pidfile="/run/s2/pid",
)
DAEMON = DaemonProcess(pid=7, flags=("--data-root", "/srv/shoal"), config=ELSEWHERE)
OLDER = DaemonProcess(pid=8, flags=("--data-root", "/srv/my shoal"))


@pytest.mark.parametrize(
    ("arguments", "flags"),
    [
        ("/opt/shoal/bin/python /opt/shoal/bin/shoald -D", ("-D",)),
        ("python3.11 -P -m node_agent.main --data-root /x", ("--data-root", "/x")),
        ("/usr/local/bin/shoald", ()),
        ("/opt/shoal/bin/python /opt/shoal/bin/shoald --data-root /x purge --yes", None),
        ("shoald adopt host look", None),
        ("shoald quarantine ls", None),
        ("journalctl -u shoald -f", None),
        ("vim shoald.service", None),
        ("python -m worker.data_plane.dns --control /run/shoal/network/dns.sock", None),
        ("python", None),
        ("", None),
    ],
)
def test_a_process_that_only_names_shoald_is_no_daemon(arguments: str, flags: tuple[str, ...] | None) -> None:
    assert parse_daemon_flags(arguments.split()) == flags


def test_the_daemon_that_runs_decides_whatever_was_told() -> None:
    assert resolve_config(Config(), []) == Config()
    assert resolve_config(Config(), [DAEMON]) == ELSEWHERE
    assert resolve_config(Config(), [DAEMON], address="unix:///run/s2/api.sock") == ELSEWHERE
    assert resolve_config(Config(), [DAEMON], address="tcp://127.0.0.1:2375") == ELSEWHERE


@pytest.mark.parametrize(
    ("found", "address", "text", "cure"),
    [
        (
            [DAEMON],
            "unix:///run/other.sock",
            "unix:///run/other.sock",
            "shoald --data-root DIR",
        ),
        ([], "unix:///run/s2/api.sock", "unix:///run/s2/api.sock", "flags"),
        ([OLDER], "", "PID 8", "shoald --data-root '/srv/my shoal' doctor"),
        (
            [DaemonProcess(pid=9, config=ELSEWHERE, shares_filesystem=False)],
            "",
            "PID 9",
            "nsenter --all --target 9 shoald doctor",
        ),
    ],
    ids=["another address", "a daemon that is down", "an older version", "in a container"],
)
def test_a_daemon_whose_folders_are_not_known_is_not_judged(
    found: list[DaemonProcess], address: str, text: str, cure: str
) -> None:
    with pytest.raises(DaemonNotInspectable) as unclear:
        resolve_config(Config(), found, address=address)
    assert text in unclear.value.reason
    assert cure in unclear.value.remediation


def test_a_daemon_is_named_by_the_flags_that_find_its_folders() -> None:
    assert format_daemon_command(DaemonProcess(pid=1, config=Config(debug=True))) == "shoald"
    assert format_daemon_command(DAEMON) == (
        "shoald --data-root /srv/shoal --exec-root /run/s2 --pidfile /run/s2/pid -H "
        "unix:///run/s2/api.sock -H tcp://127.0.0.1:2375"
    )
