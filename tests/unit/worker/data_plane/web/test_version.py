"""An HAProxy that is too old is reported by its version, before it can reject the configuration."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from node_agent.host_tools.doctor.network_checks import check_haproxy_version
from worker.data_plane.web.driver import ProxyUnavailable, WebProxy, probe_version, probe_version_problem


def install_haproxy(directory: Path, banner: str) -> str:
    program = directory / "haproxy"
    program.write_text(f"#!/bin/sh\necho '{banner} - https://haproxy.org/'\n")
    program.chmod(0o755)
    return str(program)


@pytest.mark.parametrize(
    "banner",
    [
        "HAProxy version 2.4.24-0ubuntu0.22.04.1 2023/10/31",
        "HAProxy version 3.0.11-1 2025/06/03",
        "HAProxy version 3.10-dev2",
        "an unknown format",
    ],
)
def test_supported_and_unknown_versions_are_accepted(tmp_path, banner):
    assert probe_version_problem(install_haproxy(tmp_path, banner)) == ""


async def test_an_old_version_is_not_started(tmp_path, monkeypatch):
    install_haproxy(tmp_path, "HA-Proxy version 2.2.9-2+deb11u6 2023/12/23")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ProxyUnavailable, match=r"HAProxy 2\.2 .*2\.4"):
        await WebProxy(control=tmp_path / "web.sock", directory=tmp_path / "web").ensure_running()


@pytest.mark.parametrize(
    ("version", "levels"), [("2.6.12", ["warn"]), ("3.0.11", ["ok"]), ("3.2.26", []), ("unknown", [])]
)
def test_doctor_names_the_limits_of_the_version(tmp_path, version, levels):
    facts = SimpleNamespace(
        haproxy_version=probe_version(install_haproxy(tmp_path, f"HAProxy version {version}"))
    )
    assert [finding.level for finding in check_haproxy_version(facts)] == levels
