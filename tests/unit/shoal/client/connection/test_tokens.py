"""No client sends a token unencrypted, or drops it."""

import asyncio
import json
import socket

import pytest

from node_agent.process.system import generate_token_secret
from shoal.cli.framework.plugins import exec_plugin
from shoal.cli.session import Session
from shoal.client.connection.docker_config import resolve_custom_headers
from shoal.client.connection.endpoint import TlsConfig, check_token_transport
from shoal.client.errors import CliError
from shoal.client.plugins import run_plugin
from shoal.console.api_client import DaemonClient
from shoal_common.text.bearer import is_team_token

TOKEN = generate_token_secret()
REMOTE = "tcp://192.0.2.1:2390"
SOURCES = {
    "variable": ({"SHOAL_TOKEN": TOKEN}, {}),
    "custom_headers": ({"DOCKER_CUSTOM_HEADERS": f"authorization=bearer {TOKEN}"}, {}),
    "config": ({}, {"HttpHeaders": {"Authorization": f"Bearer {TOKEN}"}}),
}
ENTRY_POINTS = {
    "request": lambda session: session.client.get("/info"),
    "stream": lambda session: session.client.hijack_socket("/session"),
    "console": lambda session: asyncio.run(DaemonClient(session.endpoint).open("GET", "/info")),
    "child_plugin": lambda session: run_plugin(session, ["show"], session.env),
    "exec_plugin": lambda session: exec_plugin(session, ["show"]),
}


def open_session(directory, host, env, config=None, *, tls=None):
    (directory / "config.json").write_text(json.dumps(config or {}))
    (directory / "cli-plugins").mkdir()
    (directory / "cli-plugins/docker-show").write_text("#!/bin/sh\n")
    (directory / "cli-plugins/docker-show").chmod(0o755)
    return Session(host=host, tls=tls, env=env, config_dir=directory)


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_token_is_not_sent_over_plain_tcp(entry_point, source, tmp_path, monkeypatch):
    monkeypatch.setattr(socket, "create_connection", lambda *_: pytest.fail("connected"))
    monkeypatch.setattr("os.execve", lambda *_: pytest.fail("ran the plugin"))
    with pytest.raises(CliError, match="without TLS"):
        ENTRY_POINTS[entry_point](open_session(tmp_path, REMOTE, *SOURCES[source]))


@pytest.mark.parametrize(
    ("host", "tls"),
    [
        ("tcp://localhost:2375", None),
        ("tcp://[::1]:2375", None),
        ("ssh://manager", None),
        ("/x.sock", None),
        (REMOTE, TlsConfig("ca.pem", "", "", verify=True)),
    ],
)
def test_token_is_allowed_on_local_and_encrypted_connections(host, tls, tmp_path):
    endpoint = open_session(tmp_path, host, {"SHOAL_TOKEN": TOKEN}, tls=tls).endpoint
    check_token_transport(endpoint)
    assert endpoint.headers == (("Authorization", f"Bearer {TOKEN}"),)


def test_variable_that_the_daemon_would_ignore_is_rejected():
    assert all(is_team_token(generate_token_secret()) for _ in range(100))
    with pytest.raises(CliError, match="SHOAL_TOKEN"):
        resolve_custom_headers({}, {"SHOAL_TOKEN": f'"{TOKEN}"'})
