"""A test registry that behaves like Docker Hub, built on Debian's docker-registry.

    with serve_registry([daemon.host], tmp_path / "registry") as registry:
        push(daemon.host, saved_image(tmp_path, "any", {}), "app:1")
        daemon.docker("pull", f"{registry}/app:1")

Like Docker Hub, it consists of three HTTPS servers:

- The registry requires a Bearer token for every request, and returns tags in pages.
- The token server lets anyone pull from public repositories. Pushing, and pulling from repositories under
  `private/`, require USER and PASSWORD, or the name of a file in the registry's directory `tokens`.
- The blob store is the target of redirects. Like S3, it rejects requests with an Authorization header.

OTHER_REGISTRY serves the same images like a self-hosted registry: it requires Basic authentication with
OTHER_PASSWORD for every request.

One docker-registry process stores the images and verifies the tokens. Threads of the test process terminate
TLS and add the rest. They listen in the network namespace of each host, on addresses that engines do not
treat as insecure, so certificates are verified (see `testkit.certificates.trusted_authority`).
"""

import base64
import gzip
import hashlib
import json
import selectors
import shutil
import socket
import ssl
import subprocess
import tarfile
import tempfile
import threading
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cache
from http.client import HTTPConnection, HTTPSConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlencode, urlsplit

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature

from testkit.certificates import trusted_authority
from testkit.host_settings import REGISTRY_SUBNET
from testkit.netlab import Host, terminate_process
from testkit.waits import is_listening, wait_until

REGISTRY, TOKEN_SERVER, BLOB_STORE = "198.18.0.1:5000", "198.18.0.2:5000", "198.18.0.3:5000"
USER, PASSWORD = "user", "hunter-two"
OTHER_REGISTRY, OTHER_PASSWORD = "198.18.0.4:5000", "other-secret"
_SERVERS = (REGISTRY, TOKEN_SERVER, BLOB_STORE, OTHER_REGISTRY)
PLATFORMS = ("linux/arm64/v8", "linux/amd64")
TAGS_PER_PAGE = 2
_SERVICE = "registry.test"
_OCI = "application/vnd.oci.image"
_CHUNK = 1 << 20


@contextmanager
def serve_registry(hosts: Sequence[Host], directory: Path) -> Iterator[str]:
    """Run a registry that is reachable from these hosts, and yield its address.

    Images persist in `directory`. Its file `requests.log` has a line `STATUS METHOD URL` for each request,
    and `logins.log` a line `REGISTRY USER:PASSWORD` for each login. A file `password` replaces PASSWORD.
    While a file `rate-limit` exists, downloads of manifests get status 429. With a file `layer-limit`, those of
    blobs do, in the words of GitHub's registry.
    """
    if shutil.which("docker-registry") is None:
        pytest.skip("needs docker-registry (apt-get install docker-registry)")
    directory.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        backend = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="reg-"))) / "socket"
        (directory / "config.yml").write_text(json.dumps(_settings(directory, backend)))
        with (directory / "log").open("ab") as log:
            command = ("docker-registry", "serve", str(directory / "config.yml"))
            stack.callback(
                terminate_process, subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            )
        listeners = []
        for host in dict.fromkeys(hosts):
            # Unlike an interface address, a local route is not a candidate for the node's own address.
            host.run("ip", "route", "replace", "local", REGISTRY_SUBNET, "dev", "lo")
            for server in _SERVERS:
                address, _, port = server.partition(":")
                with host.inside():
                    listeners.append(stack.enter_context(socket.create_server((address, int(port)))))
        wait_until(lambda: is_listening(str(backend)), what="docker-registry listens")
        stack.enter_context(closing(_Frontend(listeners, directory, backend)))
        yield REGISTRY


def log_in(config: Path, passwords: Mapping[str, str] = {REGISTRY: PASSWORD}) -> Path:
    """Store the credentials in a client's configuration directory, as `docker login` does, and return it."""
    config.mkdir(parents=True, exist_ok=True)
    auths = {registry: {"auth": _encode_login(password)} for registry, password in passwords.items()}
    (config / "config.json").write_text(json.dumps({"auths": auths}))
    return config


def _encode_login(password: str) -> str:
    return base64.b64encode(f"{USER}:{password}".encode()).decode()


def push(host: Host, archive: Path, name: str, *, platforms: Sequence[str] = PLATFORMS) -> str:
    """Push an archive of `docker save` as REGISTRY/NAME without an engine, and return the digest.

    The result is shaped like an official image: an index with compressed layers and an attestation for each
    platform. All platforms share the archive's layers. Without platforms, it is a single manifest.
    """
    repository, _, tag = name.partition(":")
    with tarfile.open(archive) as tar:
        [saved] = json.loads(_read(tar, "manifest.json"))
        config = json.loads(_read(tar, saved["Config"]))
        contents = [_compress(_read(tar, layer)) for layer in saved["Layers"]]
    with host.inside(), closing(HTTPSConnection(REGISTRY, timeout=300, context=_client_tls())) as connection:
        upload = _Upload(connection, repository)
        layers = [upload.blob(f"{_OCI}.layer.v1.tar+gzip", content) for content in contents]
        if not platforms:
            return str(upload.image(config, layers, tag)["digest"])
        manifests = []
        for text in platforms:
            platform = dict(zip(("os", "architecture", "variant"), text.split("/"), strict=False))
            image = upload.image({**config, **platform}, layers)
            manifests += [{**image, "platform": platform}, upload.attestation(image["digest"])]
        return str(upload.manifest("index", {"manifests": manifests}, tag)["digest"])


def _read(tar: tarfile.TarFile, name: str) -> bytes:
    file = tar.extractfile(name)
    return b"" if file is None else file.read()


def _compress(layer: bytes) -> bytes:
    return layer if layer.startswith(b"\x1f\x8b") else gzip.compress(layer, compresslevel=1, mtime=0)


class _Upload(NamedTuple):
    """Uploads to one repository. Each method returns the descriptor of the uploaded object."""

    connection: HTTPConnection
    repository: str

    def blob(self, media_type: str, content: bytes) -> dict[str, Any]:
        descriptor = _describe(media_type, content)
        location = self._request("POST", f"/v2/{self.repository}/blobs/uploads/")
        self._request("PUT", f"{location}&digest={descriptor['digest']}", content)
        return descriptor

    def image(self, config: Mapping[str, Any], layers: Sequence[object], tag: str = "") -> dict[str, Any]:
        descriptor = self.blob(f"{_OCI}.config.v1+json", json.dumps(config).encode())
        return self.manifest("manifest", {"config": descriptor, "layers": layers}, tag)

    def attestation(self, subject: str) -> dict[str, Any]:
        platform = {"architecture": "unknown", "os": "unknown"}
        statement = self.blob("application/vnd.in-toto+json", json.dumps({"subject": [subject]}).encode())
        config = {**platform, "rootfs": {"type": "layers", "diff_ids": [statement["digest"]]}}
        annotations = {
            "vnd.docker.reference.type": "attestation-manifest",
            "vnd.docker.reference.digest": subject,
        }
        return {**self.image(config, [statement]), "platform": platform, "annotations": annotations}

    def manifest(self, kind: str, fields: Mapping[str, object], tag: str) -> dict[str, Any]:
        media_type = f"{_OCI}.{kind}.v1+json"
        content = json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode()
        descriptor = _describe(media_type, content)
        path = f"/v2/{self.repository}/manifests/{tag or descriptor['digest']}"
        self._request("PUT", path, content, media_type)
        return descriptor

    def _request(
        self, method: str, path: str, body: bytes = b"", media_type: str = "application/octet-stream"
    ) -> str:
        """Send a request, and return the path in the response's Location header."""
        token = _issue_token([f"repository:{self.repository}:pull,push"], is_authenticated=True)
        headers = {"Authorization": f"Bearer {token}", "Content-Type": media_type}
        self.connection.request(method, path, body, headers)
        response = self.connection.getresponse()
        text = response.read()
        assert response.status < 300, (method, path, response.status, text)
        return response.headers.get("Location", "").removeprefix(f"https://{REGISTRY}")


def _describe(media_type: str, content: bytes) -> dict[str, Any]:
    digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
    return {"mediaType": media_type, "digest": digest, "size": len(content)}


def _settings(directory: Path, backend: Path) -> dict[str, object]:
    token = {
        "realm": f"https://{TOKEN_SERVER}/token",
        "service": _SERVICE,
        "issuer": _SERVICE,
        "rootcertbundle": str(trusted_authority().home / "ca.pem"),
    }
    return {
        "version": 0.1,
        "log": {"level": "error", "accesslog": {"disabled": True}},
        "storage": {"filesystem": {"rootdirectory": str(directory / "data")}, "delete": {"enabled": True}},
        "middleware": {"storage": [{"name": "redirect", "options": {"baseurl": f"https://{BLOB_STORE}"}}]},
        "auth": {"token": token},
        "http": {"net": "unix", "addr": str(backend), "host": f"https://{REGISTRY}"},
    }


class _Identity(NamedTuple):
    """The certificate and key that the servers use for TLS and for signing tokens."""

    tls: ssl.SSLContext
    key: ec.EllipticCurvePrivateKey
    certificate: bytes


@cache
def _identity() -> _Identity:
    authority = trusted_authority()
    authority.issue("registry", *(server.partition(":")[0] for server in _SERVERS))
    certificate_file, key_file = authority.home / "registry.pem", authority.home / "registry-key.pem"
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate_file, key_file)
    key = serialization.load_pem_private_key(key_file.read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    certificate = x509.load_pem_x509_certificate(certificate_file.read_bytes())
    return _Identity(tls, key, certificate.public_bytes(serialization.Encoding.DER))


def _client_tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(trusted_authority().home / "ca.pem")
    return context


def _issue_token(scopes: Sequence[str], *, is_authenticated: bool) -> str:
    """Return a JWT for the permitted subset of the scopes. As on Docker Hub, the subset may be empty."""
    access = []
    for scope in scopes:
        kind, _, rest = scope.partition(":")
        name, _, requested = rest.rpartition(":")
        is_public = kind == "repository" and not name.startswith("private/")
        actions = [
            action for action in requested.split(",") if is_authenticated or (is_public and action == "pull")
        ]
        access.append({"type": kind, "name": name, "actions": actions})
    now, identity = int(time.time()), _identity()
    header = {"typ": "JWT", "alg": "ES256", "x5c": [base64.b64encode(identity.certificate).decode()]}
    claims = {"iss": _SERVICE, "aud": _SERVICE, "sub": USER if is_authenticated else "", "access": access}
    claims_in_time = {**claims, "iat": now, "nbf": now, "exp": now + 300, "jti": uuid.uuid4().hex}
    signed = ".".join(_base64url(json.dumps(part).encode()) for part in (header, claims_in_time))
    numbers = decode_dss_signature(identity.key.sign(signed.encode(), ec.ECDSA(hashes.SHA256())))
    return f"{signed}.{_base64url(b''.join(number.to_bytes(32) for number in numbers))}"


def _base64url(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).decode().rstrip("=")


class _Frontend:
    """Accepts connections on all listeners, and serves each in a thread."""

    def __init__(self, listeners: Sequence[socket.socket], directory: Path, backend: Path) -> None:
        self.directory, self.backend = directory, backend
        self._tls = _identity().tls
        self._connections: dict[ssl.SSLSocket, threading.Thread] = {}
        self._stopped, self._stop = socket.socketpair()
        self._thread = threading.Thread(target=self._accept, args=(listeners,), daemon=True)
        self._thread.start()

    def _accept(self, listeners: Sequence[socket.socket]) -> None:
        with self._stopped, selectors.DefaultSelector() as selector:
            for listener in (self._stopped, *listeners):
                selector.register(listener, selectors.EVENT_READ, listener)
            while (ready := selector.select()[0][0].data) is not self._stopped:
                with suppress(OSError):
                    plain, _ = ready.accept()
                    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    client = self._tls.wrap_socket(plain, server_side=True, do_handshake_on_connect=False)
                    thread = threading.Thread(target=self._serve, args=(client,), daemon=True)
                    self._connections[client] = thread
                    thread.start()

    def _serve(self, client: ssl.SSLSocket) -> None:
        with client, suppress(OSError):
            client.do_handshake()
            _Handler(client, client.getpeername(), self)  # type: ignore[arg-type]

    def close(self) -> None:
        """Stop serving. Also closes idle connections, which engines would reuse for a later test's registry."""
        self._stop.close()
        self._thread.join()
        for client, thread in self._connections.items():
            with suppress(OSError):
                socket.socket.shutdown(client, socket.SHUT_RDWR)
            thread.join(10)


class _Handler(BaseHTTPRequestHandler):
    server: _Frontend  # type: ignore[assignment]
    protocol_version = "HTTP/1.1"

    def _dispatch(self) -> None:
        server = "{}:{}".format(*self.connection.getsockname())
        {
            REGISTRY: self._forward,
            TOKEN_SERVER: self._serve_token,
            BLOB_STORE: self._serve_blob,
            OTHER_REGISTRY: self._forward_with_login,
        }[server]()

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = _dispatch  # noqa: N815

    def _forward_with_login(self) -> None:
        credentials = self.headers.get("Authorization", "").removeprefix("Basic ")
        self._record_login(OTHER_REGISTRY, credentials)
        if credentials != _encode_login(OTHER_PASSWORD):
            body = b'{"errors": [{"code": "UNAUTHORIZED", "message": "authentication required"}]}'
            headers = {"WWW-Authenticate": 'Basic realm="other"', "Content-Type": "application/json"}
            return self._respond(401, body, headers)
        repository = self.path.removeprefix("/v2/").rsplit("/", 2)[0]
        token = _issue_token([f"repository:{repository}:pull"], is_authenticated=True)
        self.headers.replace_header("Authorization", f"Bearer {token}")
        return self._forward()

    def _record_login(self, registry: str, credentials: str) -> None:
        if credentials:
            with (self.server.directory / "logins.log").open("a") as log:
                log.write(f"{registry} {base64.b64decode(credentials).decode()}\n")

    def _forward(self) -> None:
        is_pull = self.command == "GET" and "/manifests/" in self.path and "Authorization" in self.headers
        if is_pull and (self.server.directory / "rate-limit").exists():
            error = b'{"errors": [{"code": "TOOMANYREQUESTS", "message": "You have reached your limit."}]}'
            self._respond(429, error, {"Content-Type": "application/json"})
            return
        if (
            self.command == "GET"
            and "/blobs/" in self.path
            and (self.server.directory / "layer-limit").exists()
        ):
            message = "retry-after: 880.092µs, allowed: 44000/minute"
            error = json.dumps({"errors": [{"code": "TOOMANYREQUESTS", "message": message}]}).encode()
            self._respond(429, error, {"Content-Type": "application/json"})
            return
        with closing(HTTPConnection(REGISTRY)) as backend:
            backend.sock = socket.socket(socket.AF_UNIX)
            backend.sock.connect(str(self.server.backend))
            is_chunked = "Transfer-Encoding" in self.headers
            # Engines send one Accept line for each media type.
            fields = {name: ", ".join(self.headers.get_all(name, ())) for name in self.headers}
            body = self._read_body()
            with suppress(ConnectionError):  # docker-registry may respond before it has read the body
                backend.request(self.command, self.path, body, fields, encode_chunked=is_chunked)
            for _ in body:
                pass
            response = backend.getresponse()
            headers, content = dict(response.headers), response.read()
        headers.pop("Transfer-Encoding", None)
        url = urlsplit(self.path)
        if response.status == 200 and url.path.endswith("/tags/list"):  # docker-registry 2 has no paging
            listing, query = json.loads(content), parse_qs(url.query)
            size = min(TAGS_PER_PAGE, int(query.get("n", [TAGS_PER_PAGE])[0]))
            tags = sorted(tag for tag in listing["tags"] or () if tag > query.get("last", [""])[0])
            content = json.dumps({**listing, "tags": tags[:size]}).encode()
            headers["Content-Length"] = str(len(content))
            if len(tags) > size:
                headers["Link"] = f'<{url.path}?{urlencode({"last": tags[size - 1], "n": size})}>; rel="next"'
        self._respond(response.status, content, headers)

    def _serve_token(self) -> None:
        """Implement both the GET request with basic authentication and the OAuth 2 password grant."""
        query = parse_qs(b"".join(self._read_body()).decode() or urlsplit(self.path).query)
        credentials = self.headers.get("Authorization", "").removeprefix("Basic ")
        if self.command == "POST":
            pair = ":".join(query.get(name, [""])[0] for name in ("username", "password"))
            credentials = base64.b64encode(pair.encode()).decode()
        self._record_login(REGISTRY, credentials)
        rotated = self.server.directory / "password"
        passwords = [token.name for token in self.server.directory.glob("tokens/*")]
        passwords.append(rotated.read_text() if rotated.exists() else PASSWORD)
        if query.get("service") != [_SERVICE]:
            status, content = 400, {"details": "invalid service"}
        elif credentials not in ("", *map(_encode_login, passwords)):
            status, content = 401, {"details": "incorrect username or password"}
        else:
            token = _issue_token(" ".join(query.get("scope", ())).split(), is_authenticated=bool(credentials))
            issued = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            status, content = 200, {"token": token, "access_token": token, "issued_at": issued}
        body = json.dumps({**content, "expires_in": 300} if status == 200 else content).encode()
        self._respond(status, body, {"Content-Type": "application/json"})

    def _serve_blob(self) -> None:
        file = self.server.directory / "data" / urlsplit(self.path).path.lstrip("/")
        if "Authorization" in self.headers:
            return self._respond(400, b"<Error><Message>Only one auth mechanism allowed</Message></Error>")
        if ".." in file.parts or not file.is_file():
            return self._respond(404, b"<Error><Code>NoSuchKey</Code></Error>")
        size = file.stat().st_size
        start = int(self.headers.get("Range", "bytes=0-").removeprefix("bytes=").partition("-")[0])
        headers = {"Content-Type": "application/octet-stream", "Content-Length": str(size - start)}
        if start:
            headers["Content-Range"] = f"bytes {start}-{size - 1}/{size}"
        self._respond(206 if start else 200, b"", headers)
        if self.command == "GET":
            with file.open("rb") as content:
                content.seek(start)
                shutil.copyfileobj(content, self.wfile, _CHUNK)
        return None

    def _read_body(self) -> Iterator[bytes]:
        if "Transfer-Encoding" in self.headers:
            while size := int(self.rfile.readline().partition(b";")[0].strip() or b"0", 16):
                yield self.rfile.read(size)
                self.rfile.readline()
            self.rfile.readline()
            return
        remaining = int(self.headers.get("Content-Length", 0))
        while remaining and (chunk := self.rfile.read(min(remaining, _CHUNK))):
            remaining -= len(chunk)
            yield chunk

    def _respond(self, status: int, body: bytes, headers: Mapping[str, str] = {}) -> None:
        with (self.server.directory / "requests.log").open("a") as log:
            log.write(f"{status} {self.command} https://{self.headers['Host']}{self.path}\n")
        self.send_response_only(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass
