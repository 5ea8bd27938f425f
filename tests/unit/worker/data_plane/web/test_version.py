"""An HAProxy that is too old is reported by its version, before it can reject the configuration."""

from pathlib import Path

import pytest

from worker.data_plane.web.driver import ProxyUnavailable, WebProxy, probe_version_problem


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
