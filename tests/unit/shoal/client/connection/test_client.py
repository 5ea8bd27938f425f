"""The promise: we find the daemon, understand its answers piece by piece, and show logs and credentials as
Docker's CLI does.
"""

import base64
import io
import json
import resource
import socket
import socketserver
import ssl
import threading
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from shoal.cli.commands.events import format_event
from shoal.cli.framework.command import CommandGroup
from shoal.cli.main import RootCommand, create_session, run
from shoal.client import log_decoder
from shoal.client.connection.client import Client, iter_frames, iter_json_stream, iter_output, percent_encode
from shoal.client.connection.contexts import Context, ContextStore
from shoal.client.connection.endpoint import TlsConfig, parse_endpoint, resolve_endpoint
from shoal.client.connection.http import HttpError
from shoal.client.errors import CliError
from shoal.client.flags.parser import Flags
from shoal.client.images import digests, registry_auth
from shoal.client.services import extensions
from shoal_common.http.sync_client import Body, Connection
from shoal_common.text.images import without_digest
from shoal_common.text.registries import HUB_LOGIN_KEY
from testkit.assertions import GoldenTable
from testkit.certificates import Authority
from tests.unit.shoal.cli.hostile_daemon import Listening

GOLDEN = GoldenTable("cli_messages")
TLS = TlsConfig("ca", "cert", "key", verify=True)


@pytest.mark.parametrize(
    ("text", "where"),
    [
        ("unix:///run/x.sock", ("unix:///run/x.sock", "/run/x.sock", "", 0)),
        ("/run/x.sock", ("unix:///run/x.sock", "/run/x.sock", "", 0)),
        ("./x.sock", ("unix://./x.sock", "./x.sock", "", 0)),
        ("tcp://10.0.0.1:99", ("tcp://10.0.0.1:99", "", "10.0.0.1", 99)),
        ("tcp://host", ("tcp://host", "", "host", 2375)),
        ("host:99", ("tcp://host:99", "", "host", 99)),
        ("tcp://[::1]:99", ("tcp://[::1]:99", "", "::1", 99)),
    ],
)
def test_every_spelling_of_an_address_is_understood(text: str, where: tuple[str, str, str, int]) -> None:
    assert parse_endpoint(text)[:4] == where


def test_tls_has_its_own_port() -> None:
    assert parse_endpoint("tcp://host", tls=TLS)[3:5] == (2376, TLS)


def test_an_https_address_is_never_used_without_tls() -> None:
    with pytest.raises(CliError, match="--tlsverify"):
        parse_endpoint("https://host:2376")
    assert parse_endpoint("https://host", tls=TLS)[3:5] == (2376, TLS)


def test_a_refused_certificate_is_not_called_a_dead_daemon(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    authority.issue("server")
    strict = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    strict.load_cert_chain(tmp_path / "server.pem", tmp_path / "server-key.pem")
    strict.load_verify_locations(tmp_path / "ca.pem")
    strict.verify_mode = ssl.CERT_REQUIRED

    class Refusing(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(ssl.SSLError):
                strict.wrap_socket(self.request, server_side=True)

    with socketserver.TCPServer(("127.0.0.1", 0), Refusing) as server:
        threading.Thread(target=server.handle_request).start()
        at = parse_endpoint(
            f"tcp://127.0.0.1:{server.server_address[1]}",
            tls=TlsConfig(str(tmp_path / "ca.pem"), "", "", verify=True),
        )
        with pytest.raises(CliError, match="certificate required"):
            Client(at).get("/services")


@pytest.mark.parametrize(
    "text",
    [
        "foo://x",
        "unix://",
        "tcp://",
        "tcp://h:0",
        "tcp://h:x",
        "tcp://h:99999",
        "tcp://h:²",
        "ssh://h:²",
        "ftp://x",
    ],
)
def test_other_addresses_are_refused_with_the_right_spelling(text: str) -> None:
    with pytest.raises(CliError, match="invalid host"):
        parse_endpoint(text)


def test_the_flag_comes_before_the_environment_and_dockers_variable_is_not_ours() -> None:
    env = {"SHOAL_HOST": "tcp://from-env:1", "DOCKER_HOST": "tcp://docker:1"}
    assert resolve_endpoint("tcp://from-flag:1", env).host == "from-flag"
    assert resolve_endpoint(None, env).host == "from-env"
    assert resolve_endpoint(None, {"DOCKER_HOST": "tcp://docker:1"}).path == "/run/shoal/shoal.sock"


def test_a_name_is_sent_as_it_was_typed_and_an_empty_one_not_at_all() -> None:
    assert percent_encode("a b/é?\udcff") == "a%20b%2F%C3%A9%3F%FF"
    with pytest.raises(CliError, match="invalid service name or ID: value is empty"):
        Client(parse_endpoint("/nowhere")).get("/services/")


def body(raw: bytes, *, length: int | None = None, chunked: bool = False) -> Body:
    return Body(io.BufferedReader(io.BytesIO(raw)), length=length, chunked=chunked, make_error=HttpError)


def test_a_body_of_known_length_leaves_the_next_answer_alone() -> None:
    stream = io.BufferedReader(io.BytesIO(b"helloNEXT"))
    assert Body(stream, length=5, chunked=False).read() == b"hello"
    assert stream.read() == b"NEXT"


@pytest.mark.parametrize(("version", "is_reusable"), [(b"1.0", False), (b"1.1", True)])
def test_only_http_1_1_keeps_a_connection_by_default(version, is_reusable):
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(b"HTTP/%b 200 OK\r\nContent-Length: 2\r\n\r\n{}" % version)
        with Connection(ours).request("GET", "/", {}, None) as response:
            assert (response.read(), response.reusable) == (b"{}", is_reusable)


def test_chunks_come_as_they_are_sent() -> None:
    stream = io.BufferedReader(io.BytesIO(b"5;x=y\r\nhello\r\n6\r\n world\r\n0\r\nTrailer: 1\r\n\r\nNEXT"))
    chunked = Body(stream, length=None, chunked=True)
    assert [chunked.read1(), chunked.read1(), chunked.read1()] == [b"hello", b" world", b""]
    assert chunked.finished
    assert stream.read() == b"NEXT"


def test_without_a_length_the_end_of_the_connection_is_the_end() -> None:
    assert body(b"all of it").read() == b"all of it"
    assert body(b"", length=0).read() == b""


@pytest.mark.parametrize(
    ("raw", "length", "chunked"),
    [(b"he", 5, False), (b"5\r\nhe", None, True), (b"zz\r\n", None, True), (b"", None, True)],
)
def test_an_answer_that_ends_too_early_is_an_error(raw: bytes, length: int | None, chunked: bool) -> None:
    with pytest.raises(HttpError):
        body(raw, length=length, chunked=chunked).read()


class Arriving:
    """An answer that comes in these pieces."""

    def __init__(self, *pieces: bytes) -> None:
        self._pieces = [*pieces, b""]

    def read1(self) -> bytes:
        return self._pieces.pop(0)

    @property
    def left(self) -> int:
        return len(self._pieces) - 1


def test_values_are_handed_out_as_soon_as_they_are_complete() -> None:
    said = '{"name": "für"}\r\n {"name": "é"}{"name": "x"}\n'.encode()
    answer = Arriving(said[:12], said[12:30], said[30:])  # cut within a letter, twice
    assert [(value["name"], answer.left) for value in iter_json_stream(answer)] == [
        ("für", 1),
        ("é", 0),
        ("x", 0),
    ]


def test_frames_are_put_together_however_they_are_cut() -> None:
    said = b"\1\0\0\0\0\0\0\2hi" + b"\2\0\0\0\0\0\0\0" + b"\1\0\0\0\0\0\0\5there"
    for cut in range(1, len(said)):
        assert list(iter_frames(Arriving(said[:cut], said[cut:]))) == [(1, b"hi"), (2, b""), (1, b"there")]


def test_frames_of_one_stream_that_arrive_together_are_joined_in_order() -> None:
    a, b, c, d = (bytes([stream, 0, 0, 0, 0, 0, 0, 1]) + b"x" for stream in (1, 1, 2, 1))
    assert list(iter_output(Arriving(a + b + c + d, a))) == [(1, b"xx"), (2, b"x"), (1, b"x"), (1, b"x")]


def test_chunks_that_arrive_together_are_read_at_once() -> None:
    raw = b"3\r\na\r\n\r\n" * 100 + b"0\r\n\r\n"
    assert [*iter(body(raw, chunked=True).read1, b"")] == [b"a\r\n" * 100]
    for size in range(1, 20):
        stream = io.BufferedReader(io.BytesIO(raw + b"next"), size)
        assert (Body(stream, length=None, chunked=True).read(), stream.read()) == (b"a\r\n" * 100, b"next")
    for end in range(len(raw) - 20, len(raw)):
        with pytest.raises(HttpError):
            body(raw[:end], chunked=True).read()


class BreaksOff(socketserver.StreamRequestHandler):
    """A daemon that is restarted while it answers."""

    def handle(self) -> None:
        while self.rfile.readline().strip():
            pass
        self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n")


def test_a_daemon_that_is_restarted_while_it_answers_is_no_fault_of_this_client(tmp_path: Path) -> None:
    """So ended each `logs -f` and `events`."""
    with Listening(str(tmp_path / "s"), BreaksOff) as daemon:
        threading.Thread(target=daemon.serve_forever, daemon=True).start()
        with GOLDEN.raises(CliError, "daemon: truncated response"):
            run(["-H", f"unix://{tmp_path}/s", "save", "--output", str(tmp_path / "image.tar"), "web"])
        daemon.shutdown()
    assert not (tmp_path / "image.tar").exists()


class Older(socketserver.StreamRequestHandler):
    """A daemon that does not have the page."""

    def handle(self) -> None:
        while self.rfile.readline() not in (b"\r\n", b""):
            pass
        body = b'{"message":"page not found"}'
        self.wfile.write(
            b"HTTP/1.1 404 Not Found\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%s" % (len(body), body)
        )


def test_a_daemon_that_does_not_know_a_command_is_said_to_be_older(tmp_path: Path) -> None:
    with Listening(str(tmp_path / "s"), Older) as daemon:
        threading.Thread(target=daemon.serve_forever, daemon=True).start()
        with GOLDEN.raises(CliError, "daemon: unknown route"):
            run(["-H", f"unix://{tmp_path}/s", "status"])
        daemon.shutdown()


CONTEXT = "com.docker.swarm.node.id=n1,com.docker.swarm.service.id=s1,com.docker.swarm.task.id=t1"


def test_a_daemon_s_word_in_a_stream_ends_it_after_what_came_before() -> None:
    answer = Arriving(b"\1\0\0\0\0\0\0\2hi" + b"\3\0\0\0\0\0\0\5lost\n")
    read = iter_frames(answer)
    assert next(read) == (1, b"hi")
    with pytest.raises(CliError, match="error from daemon in stream: lost"):
        next(read)


def test_long_lines_of_several_tasks_stay_whole() -> None:
    one, other, piece = CONTEXT.encode(), CONTEXT.replace("t1", "t2").encode(), b"x" * (16 << 10)
    whole = log_decoder.LineAssembler(has_timestamps=False)
    frames = [
        one + b" " + piece,
        other + b" " + piece,
        one + b" " + piece,
        other + b" end\n",
        one + b" \n",
        other + b" last word",
    ]
    lines = [line for frame in frames if (line := whole.add(1, frame)) is not None]
    assert [(line.details[log_decoder.TASK_ID_KEY], line.text) for line in lines] == [
        ("t2", piece + b"end\n"),
        ("t1", piece + piece + b"\n"),
        ("t2", b"last word\n"),
    ]
    assert whole.add(2, one + b" " + piece) is None
    assert [(stream, line.text) for stream, line in whole.flush()] == [(2, piece + b"\n")]


def test_a_log_line_is_taken_apart() -> None:
    line = log_decoder.LineAssembler(has_timestamps=True).add(
        1, f"2026-01-01T00:00:00Z {CONTEXT},k=v hello world\n".encode()
    )
    assert line is not None
    assert (line.timestamp, line.details["k"], line.text) == (b"2026-01-01T00:00:00Z", "v", b"hello world\n")


@pytest.mark.parametrize("line", [b"hello", b"a=b hello"])
def test_a_log_line_without_its_task_is_refused(line: bytes) -> None:
    with pytest.raises(CliError, match="missing node id"):
        log_decoder.LineAssembler(has_timestamps=False).add(1, line)


@pytest.mark.parametrize(
    ("image", "whole"),
    [
        ("busybox", "busybox:latest"),
        ("busybox:1", "busybox:1"),
        ("docker.io/library/busybox", "busybox:latest"),
        ("index.docker.io/team/x", "team/x:latest"),
        ("localhost:5000/x", "localhost:5000/x:latest"),
        ("reg.example.com/a/b:c", "reg.example.com/a/b:c"),
        ("busybox@sha256:" + "a" * 64, "busybox@sha256:" + "a" * 64),
        ("a" * 64, "a" * 64),
        ("Not An Image", "Not An Image"),
    ],
)
def test_an_image_without_a_tag_means_latest(image: str, whole: str) -> None:
    assert digests.with_default_tag(image) == whole


def test_listings_leave_digests_out_where_a_tag_tells_enough() -> None:
    assert without_digest("busybox:1@sha256:" + "a" * 64) == "busybox:1"
    assert without_digest("busybox@sha256:" + "a" * 64) == "busybox@sha256:" + "a" * 64


BASIC = {"auth": base64.b64encode(b"user:pass:word").decode()}


@pytest.mark.parametrize(
    ("config", "server", "found"),
    [
        ({}, HUB_LOGIN_KEY, {}),
        (
            {"auths": {HUB_LOGIN_KEY: BASIC}},
            HUB_LOGIN_KEY,
            {"username": "user", "password": "pass:word", "serveraddress": HUB_LOGIN_KEY},
        ),
        (
            {"auths": {"https://reg:5000/v2/": BASIC}},
            "reg:5000",
            {"username": "user", "password": "pass:word", "serveraddress": "reg:5000"},
        ),
        (
            {"auths": {"reg": {"identitytoken": "tok"}}},
            "reg",
            {"identitytoken": "tok", "serveraddress": "reg"},
        ),
        ({"auths": {"other": BASIC}}, "reg", {}),
    ],
)
def test_credentials_are_those_of_the_images_registry(
    config: dict[str, Any], server: str, found: dict[str, str]
) -> None:
    assert registry_auth.load_stored_credentials(config, server) == found


def test_damaged_credentials_are_not_shown_but_told_of() -> None:
    with GOLDEN.raises(CliError, "registry: malformed credentials") as damaged:
        registry_auth.load_stored_credentials({"auths": {"reg": {"auth": "!!secret!!"}}}, "reg")
    assert "secret" not in damaged.value.message


def decoded(headers: dict[str, str]) -> Any:
    return json.loads(base64.b64decode(headers[extensions.EXTENSIONS_HEADER]))


def test_shoals_own_wishes_travel_in_a_header() -> None:
    assert extensions.build_headers_from_flags(Flags({})) == {}
    assert decoded(
        extensions.build_headers_from_flags(Flags({"drain-timeout": "5ns"}), {"DrainTimeout": 1, "Other": 2})
    ) == {
        "DrainTimeout": 5,
        "Other": 2,
    }
    assert decoded(extensions.build_deploy_headers({"drain_timeout": "10s"}, "web", {}, None)) == {
        "DrainTimeout": 10_000_000_000
    }
    assert extensions.build_deploy_headers({"depends_on": []}, "web", {}, None) == {}


@pytest.mark.parametrize(
    "written",
    [{"dran_timeout": "1s"}, {"drain_timeout": "1"}],
)
def test_a_wish_that_is_not_understood_is_refused(written: dict[str, str]) -> None:
    with GOLDEN.raises(CliError, f"x-shoal: {written}"):
        extensions.parse_stack_extensions(written, "web")


def test_an_event_is_a_line_json_or_a_template() -> None:
    event = {
        "Type": "service",
        "Action": "update",
        "Actor": {"ID": "x", "Attributes": {"name": "web"}},
        "scope": "swarm",
        "timeNano": 1_500,
    }
    moment, _, text = format_event(event, "").partition(" ")
    assert (datetime.fromisoformat(moment).timestamp(), text) == (1e-6, "service update x (name=web)")
    assert ".000001500" in moment
    assert json.loads(format_event(event, "json")) == event
    assert (
        format_event(event, "{{.Type}} {{.Status}} {{.ID}} {{.Actor.Attributes.name}}")
        == "service update x web"
    )


def test_a_context_names_a_daemon_for_both_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.delenv("SHOAL_HOST", raising=False)
    (tmp_path / "ca").write_text("CA")
    assert (
        run(
            [
                "context",
                "create",
                "--description",
                "far",
                "--docker",
                f"host=tcp://far:2376,ca={tmp_path}/ca",
                "one",
            ]
        )
        == 0
    )
    assert run(["context", "use", "one"]) == 0
    found = create_session(Flags({}))
    assert (found.context, found.endpoint.host, found.endpoint.tls and found.endpoint.tls.verify) == (
        "one",
        "far",
        True,
    )
    assert create_session(Flags({"host": "tcp://near:1"})).endpoint.host == "near"
    assert create_session(Flags({"context": "default"})).endpoint.path == "/run/shoal/shoal.sock"
    assert run(["context", "export", "one", str(tmp_path / "file")]) == 0
    with GOLDEN.raises(CliError, "context: in use"):
        run(["context", "rm", "one"])
    assert run(["context", "rm", "-f", "one"]) == 0
    assert run(["context", "import", "two", str(tmp_path / "file")]) == 0
    capsys.readouterr()
    assert (
        run(["context", "inspect", "-f", "{{.Metadata.Description}} {{.Endpoints.docker.Host}}", "two"]) == 0
    )
    assert capsys.readouterr().out == "far tcp://far:2376\n"
    with pytest.raises(CliError, match=r"/ca: .*file could not be opened"):
        run(["context", "import", "three", str(tmp_path / "ca")])


def test_a_full_disk_sends_no_command_to_another_daemon(tmp_path: Path) -> None:
    contexts = ContextStore(tmp_path)
    for name in ("test", "staging"):
        contexts.save(Context(name, f"tcp://{name}:2376"), {})
    contexts.use("test")
    most, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
        with pytest.raises(OSError, match="File too large"):
            contexts.use("staging")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (most, hard))
    assert contexts.current == "test"


def test_ssh_host_cannot_be_an_option() -> None:
    with pytest.raises(CliError, match="ssh://"):
        parse_endpoint("ssh://-oProxyCommand=x")


def test_help_lists_every_group_and_every_command_has_its_page(capsys: pytest.CaptureFixture[str]) -> None:
    root = RootCommand()
    for name, entry in root.entries.items():
        assert run([name, "--help"]) == 0
        page = capsys.readouterr().out
        assert page.startswith(f"Usage:  shoal {name}")
        command = root.find(name)
        assert command is not None
        assert command.help == entry.help
        for inner, inner_entry in command.entries.items() if isinstance(command, CommandGroup) else ():
            assert f"  {inner} " in page
            if (name, inner) == ("swarm", "adopt"):
                continue  # it becomes shoald, which has the page: this process would, too
            assert run([name, inner, "--help"]) == 0
            inner_page = capsys.readouterr().out
            assert inner_page.startswith(f"Usage:  shoal {name} {inner}")
            found = command.find(inner)
            assert found is not None
            assert found.help == inner_entry.help


@pytest.mark.parametrize("line", [[], ["--help"], ["-h"], ["help"], ["service"], ["help", "service"]])
def test_help_is_no_error(line: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(line) == 0
    assert capsys.readouterr().out.startswith("Usage:  shoal")


@pytest.mark.parametrize(
    "line",
    [
        ["bogus"],
        ["service", "bogus"],
        ["servcie", "ls"],
        ["run", "\u2013name=web", "busybox"],
        ["run", "\u2014d", "busybox"],
        ["service", "rm"],
        ["service", "list", "x"],
        ["-H", "/nonexistent.sock", "node", "ls"],
        ["swarm", "join-token", "boss"],
        ["swarm", "update"],
        ["stack", "deploy", "a b"],
        ["stack", "deploy", "x"],
        ["service", "scale", "web"],
    ],
)
def test_what_cannot_be_done_is_said_in_a_line(line: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SHOAL_HOST", raising=False)
    with pytest.raises(CliError) as refused:
        run(line)
    GOLDEN.check(f"command line: {line}", refused.value.message)
