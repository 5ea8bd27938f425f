"""A message reaches its receiver by the way that this host has to it.

What refuses is quoted, without the secrets of its address.
"""

import asyncio
import json
import re
import ssl
from collections.abc import Mapping

import pytest

from manager.diagnostics.notify.delivery import DeliveryError, send_notification
from shoal_common.api.operations.notifications import Alert, Notification, parse_receiver_address
from shoal_common.http.trust import apply_docker_verify_flags
from testkit.certificates import Authority
from testkit.notification_sink import Request, http_server, mail_server

MESSAGE = Notification(id="m1", firing=(Alert(type_key="failing", title="web fails", reason=".\n."),))
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
BOTH = "127.0.0.1"


@pytest.fixture(scope="module")
def tls(tmp_path_factory: pytest.TempPathFactory) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Of a server at 127.0.0.1, and of those who trust it."""
    home = tmp_path_factory.mktemp("tls")
    Authority(home).issue("server")
    server, client = (
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.create_default_context(cafile=home / "ca.pem"),
    )
    server.load_cert_chain(home / "server.pem", home / "server-key.pem")
    apply_docker_verify_flags(client)
    return server, client


async def sent(url: str, *, environ: Mapping[str, str] = {}, context: ssl.SSLContext | None = None) -> str:
    async with asyncio.timeout(20):
        return await send_notification(
            parse_receiver_address(url), MESSAGE, 0, environ=environ, context=context
        )


async def refused(url: str, *, environ: Mapping[str, str] = {}, context: ssl.SSLContext | None = None) -> str:
    with pytest.raises(DeliveryError) as error:
        await sent(url, environ=environ, context=context)
    return str(error.value)


async def test_http_and_https(tls: tuple[ssl.SSLContext, ssl.SSLContext]) -> None:
    got = list[Request]()

    def answer(request: Request) -> bytes:
        got.append(request)
        return OK

    async with http_server(answer) as port, http_server(answer, tls=tls[0]) as secure:
        assert await sent(f"http://me:word@{BOTH}:{port}/a/b?c=d") == "200 ok"
        assert await sent(f"https://{BOTH}:{secure}/", context=tls[1]) == "200 ok"
        assert "certificate verify failed" in await refused(f"https://{BOTH}:{secure}/"), (
            "this host does not trust it"
        )
    assert [request.line for request in got] == ["POST /a/b?c=d HTTP/1.1", "POST / HTTP/1.1"]
    assert got[0].headers["authorization"] == "Basic bWU6d29yZA=="
    assert json.loads(got[0].body)["ID"] == "m1"


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (
            b"HTTP/1.1 404 Not Found\r\nContent-Length: 34\r\n\r\nCannot POST /hooks/hunter2\n\x1b[31mat",
            "404 Cannot POST … \\x1b[31mat",
        ),
        (
            b"HTTP/1.1 307 Moved\r\nLocation: http://other.example/hunter2\r\nContent-Length: 0\r\n\r\n",
            "307: redirected to other.example, but redirects are not followed",
        ),
        (b"", "Connection reset by peer"),
    ],
)
async def test_a_refusal_says_why_and_not_where(answer: bytes, said: str) -> None:
    async with http_server(lambda _: answer) as port:
        assert said in await refused(f"http://{BOTH}:{port}/hooks/hunter2")


async def test_a_proxy_passes_it_on() -> None:
    got = list[Request]()

    def answer(request: Request) -> bytes:
        got.append(request)
        return OK

    async with http_server(answer) as port:
        proxy = {"http_proxy": f"http://me:word@{BOTH}:{port}", "no_proxy": "own.example"}
        assert await sent("http://chat.example/x", environ=proxy) == "200 ok"
    assert got[0].line == "POST http://chat.example/x HTTP/1.1"
    assert got[0].headers["proxy-authorization"] == "Basic bWU6d29yZA=="


async def test_a_proxy_sees_nothing_of_https(tls: tuple[ssl.SSLContext, ssl.SSLContext]) -> None:
    """It connects both ends, and can refuse to."""
    seen = bytearray()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        seen.extend(head)
        if b"allowed" not in head:
            writer.write(b"HTTP/1.1 403 Forbidden\r\n\r\n")
            writer.close()
            return
        there, back = await asyncio.open_connection(BOTH, port)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")

        async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            while data := await source.read(4096):
                seen.extend(data)
                target.write(data)
            target.close()

        await asyncio.gather(copy(reader, back), copy(there, writer), return_exceptions=True)

    async with (
        http_server(lambda _: OK, tls=tls[0]) as port,
        await asyncio.start_server(relay, BOTH, 0) as server,
    ):
        proxy = {"HTTPS_PROXY": f"{BOTH}:{server.sockets[0].getsockname()[1]}"}
        tls[1].check_hostname = False  # the name that the proxy is asked for is not an address of the server
        try:
            assert await sent("https://allowed.example/hunter2", environ=proxy, context=tls[1]) == "200 ok"
            assert (
                await refused("https://other.example/hunter2", environ=proxy, context=tls[1])
                == "the proxy rejected the connection: 403 Forbidden"
            )
        finally:
            tls[1].check_hostname = True
    assert b"hunter2" not in seen


async def test_a_mail_server_gets_the_password_only_over_tls(
    tls: tuple[ssl.SSLContext, ssl.SSLContext],
) -> None:
    got = list[str]()
    async with mail_server(got.append, tls=tls[0]) as port, mail_server(got.append) as plain:
        assert (
            await sent(f"smtp://me:word@{BOTH}:{port}/?to=a@b.example,c@d.example", context=tls[1])
            == "kept as 17"
        )
        assert "does not support TLS" in await refused(f"smtp://me:word@{BOTH}:{plain}/?to=a@b.example")
        assert await sent(f"smtp://{BOTH}:{plain}/?to=a@b.example") == "kept as 17"
        assert await sent(f"smtp://me:word@{BOTH}:{plain}/?to=a@b.example&tls=off") == "kept as 17"
    first = got[0].splitlines()
    assert first[:7] == [
        first[0],
        "STARTTLS",
        first[0],
        "AUTH PLAIN AG1lAHdvcmQ=",
        "MAIL FROM:<a@b.example>",
        "RCPT TO:<a@b.example>",
        "RCPT TO:<c@d.example>",
    ]
    assert re.fullmatch(r"EHLO (\[127\.0\.0\.1\]|[\w-]+(\.[\w-]+)+)", first[0]), (
        "servers refuse a name without a domain"
    )
    assert "Subject: Shoal: web fails" in first


@pytest.mark.parametrize(
    ("status", "is_final"),
    [(400, True), (404, True), (413, True), (408, False), (429, False), (500, False), (503, False)],
)
async def test_only_what_may_succeed_later_is_worth_another_try(status: int, is_final: bool) -> None:
    async with http_server(lambda _: f"HTTP/1.1 {status} No\r\nContent-Length: 0\r\n\r\n".encode()) as port:
        with pytest.raises(DeliveryError) as error:
            await sent(f"http://{BOTH}:{port}/")
    assert error.value.is_permanent is is_final


@pytest.mark.parametrize(
    ("fields", "seconds"),
    [
        ("Retry-After: 120", 120),
        ("Retry-After: 1.5", 1.5),
        ("Retry-After: Tue, 22 Dec 2026 10:02:00 GMT\r\nDate: Tue, 22 Dec 2026 10:00:00 GMT", 120),
        ("Retry-After: Thu, 01 Jan 1970 00:01:00 GMT", 60),
        ("Retry-After: soon", 0),
    ],
)
async def test_retry_after_is_reported(fields: str, seconds: float) -> None:
    response = f"HTTP/1.1 429 No\r\n{fields}\r\nContent-Length: 0\r\n\r\n".encode()
    async with http_server(lambda _: response) as port:
        with pytest.raises(DeliveryError) as error:
            await sent(f"http://{BOTH}:{port}/")
    assert error.value.retry_after == seconds


async def test_a_mailbox_that_does_not_exist_keeps_the_mail_from_no_other() -> None:
    got = list[str]()
    async with mail_server(got.append, refuses="RCPT TO:<gone@") as port:
        with pytest.raises(DeliveryError, match=r"gone@b\.example: 550") as error:
            await sent(f"smtp://{BOTH}:{port}/?to=gone@b.example,a@b.example")
        assert error.value.is_partial
        with pytest.raises(DeliveryError) as error:
            await sent(f"smtp://{BOTH}:{port}/?to=gone@b.example")
        assert (error.value.is_permanent, error.value.is_partial) == (True, False)
    assert len(got) == 1


async def test_a_mail_server_that_refuses_is_quoted() -> None:
    async with mail_server(lambda _: None, refuses="RCPT") as port:
        assert await refused(f"smtp://{BOTH}:{port}/?to=a@b.example") == "550 no such mailbox"
