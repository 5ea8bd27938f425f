"""In-memory registry for fault injection: it can throttle, truncate responses or serve invalid content.

By default it has the same requirements as Docker Hub: TLS, a correctly scoped Bearer token, blob redirects to
another host that rejects the token, and paginated tag lists. Tests that inject no faults use the real
registry in `testkit.registry`.
"""

import hashlib
import json
import os
import ssl
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlsplit

import pytest

from testkit.certificates import Authority

OCI = "application/vnd.oci.image"
TAGS_PER_PAGE = 100


class RegistryRequest(NamedTuple):
    method: str
    path: str
    authorization: str


class CannedResponse(NamedTuple):
    """An HTTP response sent instead of the normal one."""

    status: int
    fields: Mapping[str, str] = {}
    body: bytes = b""


class FakeRegistry(ThreadingHTTPServer):
    """Registry server for `content`, which is keyed by path relative to `/v2/`."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.host = f"127.0.0.1:{self.server_port}"
        self.url = f"http://{self.host}"
        self.content: dict[str, bytes] = {}
        self.tags: list[str] = []
        self.blob_store: FakeRegistry | None = None
        """Redirect target for blob downloads. If None, token authentication is also disabled."""
        self.is_blob_store = False
        self.asked: list[RegistryRequest] = []
        self.fault_hook: Callable[[RegistryRequest], CannedResponse | None] = lambda _: None
        """Called for each request. Returns a response to inject, or None to serve the request normally."""
        self.truncate_after: list[int] = []
        """Byte counts after which to cut off upcoming blob downloads, one entry per download."""

    def add_image(self, reference: str, *layers: bytes, config: Mapping[str, object] | None = None) -> str:
        """Store an image with the given layers as `app:REFERENCE` and return its digest."""
        diff_ids = [_digest(layer) for layer in layers]
        config_json = json.dumps(
            config
            or {"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": diff_ids}}
        ).encode()
        media_types = (f"{OCI}.config.v1+json", *(f"{OCI}.layer.v1.tar" for _ in layers))
        descriptors = [
            {"mediaType": media_type, "digest": _digest(blob), "size": len(blob)}
            for media_type, blob in zip(media_types, (config_json, *layers), strict=True)
        ]
        self.content |= {f"app/blobs/{_digest(blob)}": blob for blob in (config_json, *layers)}
        manifest = {
            "schemaVersion": 2,
            "mediaType": f"{OCI}.manifest.v1+json",
            "config": descriptors[0],
            "layers": descriptors[1:],
        }
        return self.add_manifest(reference, json.dumps(manifest).encode())

    def add_manifest(self, reference: str, manifest: bytes) -> str:
        self.content |= {f"app/manifests/{name}": manifest for name in (reference, _digest(manifest))}
        self.tags.append(reference)
        return _digest(manifest)

    def count(self, method: str, path: str) -> int:
        """Count matching requests, excluding those that only trigger an authentication challenge."""
        requests = (
            request
            for request in self.asked
            if self.blob_store is None or request.authorization.startswith("Bearer")
        )
        return sum(request.method == method and path in request.path for request in requests)

    def handle_error(self, *_: object) -> None:
        """Ignore client disconnects."""


class _Handler(BaseHTTPRequestHandler):
    server: FakeRegistry
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def _serve(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        request = RegistryRequest(self.command, self.path, self.headers.get("Authorization") or "")
        self.server.asked.append(request)
        if (fault := self.server.fault_hook(request)) is not None:
            self._respond(fault.status, fault.body, fault.fields)
        elif self.server.is_blob_store and request.authorization:
            self._respond(400, b"Only one auth mechanism allowed")
        elif (
            self.server.blob_store is not None
            and (response := self._authorize_or_redirect(request, body)) is not None
        ):
            self._respond(response.status, response.body, response.fields)
        elif "/tags/list" in self.path:
            self._list_tags()
        elif self.command == "POST":
            self._respond(202, b"", {"Location": f"{self.path}1?state=a%2Fb"})
        elif self.command == "PUT":
            self.server.content[self.path.partition("?")[0].removeprefix("/v2/")] = body
            self._respond(201, b"")
        elif self.path == "/v2/":
            self._respond(200, b"{}")
        elif (content := self.server.content.get(self.path.removeprefix("/v2/"))) is None:
            self._respond(404, b'{"errors": [{"code": "MANIFEST_UNKNOWN", "message": "manifest unknown"}]}')
        else:
            self._send_content(content)

    def _authorize_or_redirect(self, request: RegistryRequest, body: bytes) -> CannedResponse | None:
        """Return a token, challenge or redirect response, or None to serve the request normally."""
        assert self.server.blob_store is not None
        url = urlsplit(self.path)
        if url.path == "/token":
            scope = parse_qs(body.decode() or url.query).get("scope", [""])[0]
            if "push" in scope and not (request.authorization or body):
                scope = "repository:app:pull"
            return CannedResponse(200, body=json.dumps({"token": f"for-{scope}"}).encode())
        scope = "repository:app:pull" if self.command in ("GET", "HEAD") else "repository:app:pull,push"
        scope = "" if url.path == "/v2/" else scope
        if not request.authorization.startswith(f"Bearer for-{scope}"):
            challenge = f'Bearer realm="{self.server.url}/token",service="fake",scope="{scope}"'
            error = b'{"errors": [{"code": "UNAUTHORIZED", "message": "authentication required"}]}'
            return CannedResponse(401, {"WWW-Authenticate": challenge}, error)
        key = url.path.removeprefix("/v2/")
        if self.command == "GET" and "/blobs/" in key and key in self.server.content:
            self.server.blob_store.content = self.server.content
            self.server.blob_store.truncate_after = self.server.truncate_after
            return CannedResponse(307, {"Location": f"{self.server.blob_store.url}{url.path}"})
        return None

    def _list_tags(self) -> None:
        url = urlsplit(self.path)
        last = parse_qs(url.query).get("last", [""])[0]
        tags = sorted({tag for tag in self.server.tags if tag > last})
        page = tags[:TAGS_PER_PAGE]
        link = {"Link": f'<{url.path}?last={page[-1]}>; rel="next"'} if page != tags else {}
        self._respond(200, json.dumps({"name": "app", "tags": page or None}).encode(), link)

    def do_GET(self) -> None:
        self._serve()

    def do_HEAD(self) -> None:
        self._serve()

    def do_POST(self) -> None:
        self._serve()

    def do_PUT(self) -> None:
        self._serve()

    def _send_content(self, content: bytes) -> None:
        start = int((self.headers.get("Range") or "bytes=0-").removeprefix("bytes=").removesuffix("-"))
        headers = {"Docker-Content-Digest": _digest(content), "Content-Type": "text/plain"}
        rest = content[start:]
        if self.command == "GET" and "/blobs/" in self.path and self.server.truncate_after:
            self._respond(
                206 if start else 200, rest[: self.server.truncate_after.pop(0)], headers, length=len(rest)
            )
            self.close_connection = True
        else:
            self._respond(206 if start else 200, rest, headers)

    def _respond(
        self, status: int, body: bytes, headers: Mapping[str, str] = {}, *, length: int | None = None
    ) -> None:
        self.send_response_only(status)
        for name, value in {
            "Content-Length": str(len(body) if length is None else length),
            **headers,
        }.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


def _digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


@contextmanager
def fake_registry() -> Iterator[FakeRegistry]:
    """Run a registry with Docker Hub's requirements and a certificate that this process trusts."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        authority = Authority(directory, name=directory.name)
        # Replace the system CA bundle, which takes each client 40 ms to load. A nested registry extends the
        # outer registry's bundle.
        bundle = authority.home / "fake-registries.pem"
        outer = Path(os.environ.get("SSL_CERT_FILE", ""))
        outer_certificates = outer.read_text() if outer.name == bundle.name else ""
        bundle.write_text((authority.home / "ca.pem").read_text() + outer_certificates)
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("SSL_CERT_FILE", str(bundle))
        registry, store = (stack.enter_context(_serve(authority)) for _ in range(2))
        registry.blob_store, store.is_blob_store = store, True
        yield registry


@contextmanager
def bare_registry(certificates: Path | None = None) -> Iterator[FakeRegistry]:
    """Run a registry without tokens or redirects, for tests that script authentication or transport.

    Serves plain HTTP by default. If `certificates` (an empty directory) is given, serves TLS with an
    untrusted CA and writes the CA certificate there as ca.pem.
    """
    with _serve(None if certificates is None else Authority(certificates)) as registry:
        yield registry


@contextmanager
def _serve(authority: Authority | None) -> Iterator[FakeRegistry]:
    with FakeRegistry() as registry:
        if authority is not None:
            authority.issue("server")
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(authority.home / "server.pem", authority.home / "server-key.pem")
            registry.socket = context.wrap_socket(registry.socket, server_side=True)
            registry.url = f"https://{registry.host}"
        thread = threading.Thread(target=registry.serve_forever, kwargs={"poll_interval": 0.02})
        thread.start()
        try:
            yield registry
        finally:
            registry.shutdown()
            thread.join()
