"""A registry is asked for manifests as it wants to be: openly, with a password, or with a token that another
server gives for it.
"""

import base64
import hashlib
import http.server
import json
import threading
import urllib.parse
from collections.abc import Iterator

import pytest

from shoal.client.errors import CliError
from shoal.client.images.registry_client import RegistryClient
from shoal_common.text.images import parse

BASIC = "Basic " + base64.b64encode(b"me:secret").decode()


class Registry(http.server.BaseHTTPRequestHandler):
    """`open/...` takes anybody, `closed/...` a password, `token/...` a token of its own.

    `moved/...` has moved to `closed/...`, and `away/...` to another host, which says who it was told that we
    are.
    """

    def log_message(self, *_: object) -> None:
        pass

    def do_GET(self) -> None:
        shown = self.headers.get("Authorization")
        if "/moved/" in self.path or "/away/" in self.path:
            host = (
                self.headers["Host"]
                if "/moved/" in self.path
                else self.headers["Host"].replace("127.0.0.1", "localhost")
            )
            if shown != BASIC:
                self._say(401, {}, 'Basic realm="here"')
            else:
                self._say(
                    307,
                    {},
                    location=f"http://{host}{self.path.replace('moved', 'closed').replace('away', 'who')}",
                )
        elif "/who/" in self.path:
            self._say(200, {"shown": shown})
        elif self.path.startswith("/token?"):
            self._say(
                200 if shown == BASIC else 401, {"token": "t" if "scope=pull" in self.path else "wrong"}
            )
        elif self.path.endswith("/none"):
            self._say(404, {})
        elif self.path.startswith("/v2/closed/") and shown != BASIC:
            self._say(401, {}, 'Basic realm="here"')
        elif self.path.startswith("/v2/token/") and shown != "Bearer t":
            self._say(401, {}, f'Bearer realm="http://{self.headers["Host"]}/token",service="s",scope="pull"')
        else:
            self._say(200, {"schemaVersion": 2})

    def do_POST(self) -> None:
        form = urllib.parse.parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        is_known = (
            form["grant_type"] == ["refresh_token"]
            and form["refresh_token"] == ["earlier"]
            and form["scope"] == ["pull"]
        )
        self._say(200 if is_known else 401, {"access_token": "t"})

    def _say(self, status: int, value: object, challenge: str = "", *, location: str = "") -> None:
        body = json.dumps(value).encode()
        self.send_response(status)
        if challenge:
            self.send_header("WWW-Authenticate", challenge)
        if location:
            self.send_header("Location", location)
        self.send_header("Docker-Content-Digest", "sha256:1")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Registry) as running:
        thread = threading.Thread(target=running.serve_forever, kwargs={"poll_interval": 0.02})
        thread.start()
        yield f"127.0.0.1:{running.server_port}"
        running.shutdown()
        thread.join()


def client(server: str, path: str, password: str = "secret") -> RegistryClient:
    return RegistryClient(
        parse(f"{server}/{path}"), {"username": "me", "password": password}, is_insecure=True
    )


@pytest.mark.parametrize("path", ["open/a", "closed/a", "token/a", "moved/a"])
def test_a_manifest_is_given_to_who_shows_what_is_asked_for(server: str, path: str) -> None:
    found = client(server, path).fetch_manifest("latest")
    assert (found.digest, found.value) == (
        f"sha256:{hashlib.sha256(found.content).hexdigest()}",
        {"schemaVersion": 2},
    )


def test_a_password_is_not_shown_to_another_host_that_a_redirect_leads_to(server: str) -> None:
    assert client(server, "away/a").fetch_manifest("latest").value == {"shown": None}


def test_an_earlier_login_is_exchanged_for_a_token(server: str) -> None:
    login = {"username": "me", "identitytoken": "earlier"}
    asked = RegistryClient(parse(f"{server}/token/a"), login, is_insecure=True)
    assert asked.fetch_manifest("latest").value == {"schemaVersion": 2}
    ready = RegistryClient(parse(f"{server}/token/a"), {"registrytoken": "t"}, is_insecure=True)
    assert ready.fetch_manifest("latest").value == {"schemaVersion": 2}


def test_refusals_say_what_to_do(server: str) -> None:
    with pytest.raises(CliError, match="shoal login"):
        client(server, "closed/a", "wrong").fetch_manifest("latest")
    with pytest.raises(CliError, match=f"no such manifest: {server}/open/a:none"):
        client(server, "open/a").fetch_manifest("none")
    with pytest.raises(
        CliError,
        match="--insecure",
    ):
        RegistryClient(parse(f"{server}/open/a"), {}, is_insecure=False).fetch_manifest("latest")
