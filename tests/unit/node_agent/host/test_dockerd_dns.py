"""What an engine's settings give every container for its names is found where a dockerd, or Podman, has
it.
"""

from pathlib import Path

import pytest

from node_agent.host.dockerd_dns import parse_dockerd_dns
from shoal_common.api.specs import DNSConfig
from worker.engines.host_dns import read_host_resolv_conf, read_podman_dns


@pytest.mark.parametrize(
    ("command", "file", "expected"),
    [
        (("dockerd",), b"", DNSConfig()),
        (
            ("dockerd", "-H", "fd://"),
            (
                b'{"dns": ["10.99.0.102"], "dns-search": ["corp.example"], "dns-opts": ["timeout:1"], '
                b'"live-restore": true}'
            ),
            DNSConfig(nameservers=("10.99.0.102",), search=("corp.example",), options=("timeout:1",)),
        ),
        (
            (
                "dockerd",
                "--dns",
                "10.0.0.1",
                "--dns=10.0.0.2",
                "--dns-search=a.example",
                "--dns-opt",
                "ndots:2",
            ),
            b"{}",
            DNSConfig(nameservers=("10.0.0.1", "10.0.0.2"), search=("a.example",), options=("ndots:2",)),
        ),
        (("dockerd",), b"{half written", DNSConfig()),
    ],
)
def test_dockerd_has_it_in_flags_or_its_file(
    command: tuple[str, ...], file: bytes, expected: DNSConfig
) -> None:
    assert parse_dockerd_dns(command, file) == expected


def test_podman_has_it_in_several_files_of_which_the_last_wins(tmp_path: Path) -> None:
    more = tmp_path / "etc/containers/containers.conf.d"
    more.mkdir(parents=True)
    (tmp_path / "etc/containers/containers.conf").write_text(
        '[containers]\ndns_servers = ["10.0.0.1"]\ndns_searches = ["a.example"]\n'
    )
    (more / "50-office.conf").write_text(
        '[containers]\ndns_servers = ["10.0.0.2"]\ndns_options = ["timeout:1"]\n[engine]\nx = 1\n'
    )
    assert read_podman_dns(tmp_path) == DNSConfig(
        nameservers=("10.0.0.2",), search=("a.example",), options=("timeout:1",)
    )
    assert read_podman_dns(tmp_path / "none") == DNSConfig()


def test_where_systemd_resolved_answers_its_own_file_counts(tmp_path: Path) -> None:
    (tmp_path / "run/systemd/resolve").mkdir(parents=True)
    (tmp_path / "etc").mkdir()
    (tmp_path / "run/systemd/resolve/resolv.conf").write_text("nameserver 10.0.0.1\nsearch corp.example\n")
    (tmp_path / "etc/resolv.conf").write_text(
        "nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch corp.example\n"
    )
    assert read_host_resolv_conf(tmp_path) == "nameserver 10.0.0.1\nsearch corp.example\n"
    (tmp_path / "etc/resolv.conf").write_text("nameserver 10.0.0.9\n")
    assert read_host_resolv_conf(tmp_path) == "nameserver 10.0.0.9\n"
