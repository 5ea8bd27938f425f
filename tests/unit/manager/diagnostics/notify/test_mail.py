"""SMTP delivery against a real server (aiosmtpd) on loopback."""

import asyncio
import socket
import ssl
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest
import uvloop
from aiosmtpd.smtp import SMTP, AuthResult

from manager.diagnostics.notify.mail import Mail, MailRejected, send_mail
from shoal_common.http.dial import connect_socket
from shoal_common.http.trust import apply_docker_verify_flags
from testkit.certificates import Authority

HOST = "127.0.0.1"
MAIL = Mail("from@a.example", ["to@b.example"], b"Subject: test\r\n\r\n.\r\n..dots\r\n")


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    """Return the server's and the client's TLS context."""
    directory = tmp_path_factory.mktemp("tls")
    Authority(directory).issue("server")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(directory / "server.pem", directory / "server-key.pem")
    client = ssl.create_default_context(cafile=directory / "ca.pem")
    apply_docker_verify_flags(client)
    return server, client


class Inbox:
    def __init__(self, response="250 queued"):
        self.response, self.messages, self.logins = response, [], []

    def authenticate(self, server, session, envelope, mechanism, credentials):
        self.logins.append((mechanism, server.transport.get_extra_info("ssl_object") is not None))
        return AuthResult(success=tuple(credentials) == (b"me", "pä:ss".encode()), handled=False)

    async def handle_RCPT(self, server, session, envelope, address, options):
        if address.startswith("busy@"):
            return "450 try later"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        self.messages.append(Mail(envelope.mail_from, envelope.rcpt_tos, envelope.content))
        if self.response is None:
            await asyncio.Event().wait()
        return self.response


@asynccontextmanager
async def smtp_server(inbox, *, implicit_tls=None, **options):
    """Yield the server's address, then verify that the client has closed its connections."""
    connections = set()

    class Server(SMTP):
        def connection_made(self, transport):
            connections.add(self)
            super().connection_made(transport)

        def connection_lost(self, error):
            connections.discard(self)
            super().connection_lost(error)

    def create_protocol():
        return Server(
            inbox,
            hostname="mail.example",
            authenticator=inbox.authenticate,
            auth_require_tls=False,
            **options,
        )

    async with await asyncio.get_running_loop().create_server(
        create_protocol, HOST, 0, ssl=implicit_tls
    ) as server:
        yield f"{HOST}:{server.sockets[0].getsockname()[1]}"
        async with asyncio.timeout(20):
            while connections:  # noqa: ASYNC110
                await asyncio.sleep(0.01)


@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("mechanism", ["PLAIN", "LOGIN"])
@pytest.mark.parametrize(
    ("scheme", "query", "is_encrypted"), [("smtps", "", True), ("smtp", "", True), ("smtp", "tls=off", False)]
)
def test_tls_modes_and_authentication(tls, *, scheme, query, is_encrypted, mechanism, loop_factory):
    inbox = Inbox()
    options = {"implicit_tls" if scheme == "smtps" else "tls_context": tls[0]}
    excluded = ["PLAIN"] if mechanism == "LOGIN" else []

    async def deliver():
        async with smtp_server(inbox, auth_exclude_mechanism=excluded, **options) as address:
            return await send_mail(f"{scheme}://me:p%C3%A4%3Ass@{address}/?{query}", MAIL, context=tls[1])

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        assert runner.run(deliver()) == "queued"
    assert (inbox.logins, inbox.messages) == ([(mechanism, is_encrypted)], [MAIL])


@pytest.mark.parametrize(("scheme", "option"), [("smtps", "implicit_tls"), ("smtp", "tls_context")])
async def test_untrusted_server_receives_nothing(tls, scheme, option):
    inbox = Inbox()
    async with smtp_server(inbox, **{option: tls[0]}) as address:
        with pytest.raises(ssl.SSLCertVerificationError):
            await send_mail(
                f"{scheme}://me:x@{address}/", MAIL, context=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            )
    assert inbox.logins == inbox.messages == []


async def test_wrong_password_is_tried_once(tls):
    inbox = Inbox()
    async with smtp_server(inbox, tls_context=tls[0]) as address:
        with pytest.raises(MailRejected, match=r"^535 ") as error:
            await send_mail(f"smtp://me:wrong@{address}/", MAIL, context=tls[1])
    assert error.value.is_permanent
    assert (inbox.logins, inbox.messages) == ([("PLAIN", True)], [])


async def test_temporary_recipient_failure_defers_the_whole_message(tls):
    inbox = Inbox()
    async with smtp_server(inbox) as address:
        with pytest.raises(MailRejected, match=r"^450 try later$") as error:
            await send_mail(
                f"smtp://{address}/", MAIL._replace(to=["a@b.example", "busy@b.example"]), context=tls[1]
            )
    assert (error.value.is_permanent, error.value.is_partial, inbox.messages) == (False, False, [])


@pytest.mark.parametrize(
    ("response", "reason", "is_final"),
    [
        pytest.param("250 " + "x" * 100_000, "Response too long", False, id="oversized"),
        pytest.param("hello", "Malformed SMTP response line: hello", False, id="malformed"),
        pytest.param(b"554 caf\xe9", "554 caf\ufffd", True, id="invalid-utf-8"),
    ],
)
async def test_invalid_responses(tls, response, reason, is_final):
    async with smtp_server(Inbox(response)) as address:
        with pytest.raises(MailRejected) as error:
            await send_mail(f"smtp://{address}/", MAIL, context=tls[1])
    assert (str(error.value), error.value.is_permanent) == (reason, is_final)


async def test_cancellation_closes_the_connection(tls):
    inbox = Inbox(response=None)
    async with smtp_server(inbox, tls_context=tls[0]) as address:
        delivery = asyncio.create_task(send_mail(f"smtp://{address}/", MAIL, context=tls[1]))
        while not inbox.messages and not delivery.done():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        delivery.cancel()
        with pytest.raises(asyncio.CancelledError):
            await delivery


async def test_unreachable_address_is_skipped():
    with socket.socket() as closed, socket.create_server((HOST, 0)) as listener:
        closed.bind((HOST, 0))
        with await connect_socket([closed.getsockname(), listener.getsockname()]) as sock:
            assert sock.getpeername() == listener.getsockname()


def test_aiosmtplib_is_imported_lazily():
    code = "import sys, manager.diagnostics.notify.delivery; print('aiosmtplib' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "False\n"
