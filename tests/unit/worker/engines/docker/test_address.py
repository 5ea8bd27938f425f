"""An engine's address is read as docker's own clients read it, TLS included."""

from pathlib import Path

import pytest

from testkit.assertions import raises_code
from worker.engines.docker.address import parse_engine_address
from worker.interfaces import EngineError


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("unix:///run/docker.sock", "unix:///run/docker.sock"),
        ("tcp://10.0.0.1:4243", "tcp://10.0.0.1:4243"),
        ("tcp://engine", "tcp://engine:2375"),
        ("http://engine:80/", "tcp://engine:80"),
        ("tcp://[fd00::1]:2375", "tcp://[fd00::1]:2375"),
    ],
)
def test_an_address_is_a_socket_or_a_port(text: str, url: str) -> None:
    address = parse_engine_address(text, {"DOCKER_CERT_PATH": "/nowhere"})
    assert (address.url, address.text, address.tls) == (url, text, None)


@pytest.mark.parametrize(
    "text", ["", "engine:2375", "unix://", "tcp://", "ssh://engine", "tcp://engine:port"]
)
def test_what_is_none_is_refused_by_name(text: str) -> None:
    with raises_code(EngineError, "invalid_engine_address", address=text):
        parse_engine_address(text)


def test_without_certificates_it_says_where_they_were_looked_for(tmp_path: Path) -> None:
    with raises_code(EngineError, "invalid_engine_tls", address="tcp://a", directory=str(tmp_path)):
        parse_engine_address("tcp://a", {"DOCKER_TLS_VERIFY": "1", "DOCKER_CERT_PATH": str(tmp_path)})
    with raises_code(EngineError, "invalid_engine_tls", directory=f"{tmp_path}/.docker"):
        parse_engine_address("https://a", {"HOME": str(tmp_path)})


def test_a_socket_that_made_room_for_ours_is_found_under_its_other_name(tmp_path: Path) -> None:
    path, other = tmp_path / "docker.sock", tmp_path / "docker-engine.sock"
    address = parse_engine_address(f"unix://{path}")
    path.symlink_to("podman.sock")
    assert address.url == f"unix://{path}", "any other link is followed"
    other.touch()
    assert (address.url, address.text) == (f"unix://{other}", f"unix://{path}")
