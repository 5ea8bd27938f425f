"""Synchronous client for the OCI distribution API: manifests, blobs, tags and uploads.

It behaves like Docker. It obtains a token when challenged, retries with backoff when the registry is busy,
and resumes interrupted blob downloads. Credentials are sent only to their registry and its token server,
never to a redirect target. Manifests and configs are verified against their digests.
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import re
import ssl
import time
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple
from urllib.parse import urlencode, urljoin, urlsplit, urlunsplit

from shoal_common.http.retry_after import parse_retry_after
from shoal_common.http.sync_client import Response
from shoal_common.http.sync_request import request
from shoal_common.http.trust import apply_docker_verify_flags
from shoal_common.text.registries import summarize_html

MANIFEST_MEDIA_TYPES = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
DOCKER_CERTS_DIR = Path("/etc/docker/certs.d")
"""Contains one subdirectory per registry, named by its host and port."""
MAX_DOCUMENT_BYTES = 16 << 20
"""Size limit for a manifest or config. Registries accept manifests of up to 4 MiB."""
_TAGS_PAGE_SIZE = 1000
_MAX_TAGS = 100_000
_CHUNK_SIZE = 1 << 20
_SOCKET_TIMEOUT = 60.0
_MAX_ATTEMPTS = 5
_MAX_RETRY_DELAY = 60.0
"""In seconds. A longer Retry-After raises an error and leaves the decision to the caller."""
_MAX_REDIRECTS = 10
_RETRYABLE_STATUSES = (408, 429, 500, 502, 503, 504)
_REDIRECT_STATUSES = (301, 302, 303, 307, 308)
_BEARER = re.compile(r"\bbearer\s+(.*)", re.IGNORECASE)
_CHALLENGE_PARAMETER = re.compile(r'\b(\w+)=(?:"([^"]*)"|([^\s,"]+))')
_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")
_NEXT_LINK = re.compile(r'<([^<>]*)>\s*;\s*rel="?next\b')
"""Matches the URL of the next page in a `Link` header."""


class RegistryError(Exception):
    """A registry request failed. Carries the registry's own error message, if any."""


class RegistryUnreachable(RegistryError):
    """The registry did not respond."""


class NotInRegistry(RegistryError):
    """The image, manifest or blob does not exist in the registry."""


class RegistryBusy(RegistryError):
    """A temporary failure. The request may succeed later."""


class Credentials(NamedTuple):
    username: str = ""
    password: str = ""
    identity_token: str = ""
    """OAuth 2 refresh token, sent to the token server instead of a password."""
    registry_token: str = ""
    """Bearer token, sent directly to the registry."""


class RegistryEndpoint(NamedTuple):
    """Connection settings for a registry or one of its mirrors."""

    url: str
    """Scheme and host."""
    skip_tls_verify: bool = False
    certs_dir: Path | None = None
    """Directory with CA certificates (`*.crt`) and client key pairs (`*.cert`, `*.key`)."""

    @property
    def host(self) -> str:
        return urlsplit(self.url).netloc


def find_certs_dir(host: str, root: Path = DOCKER_CERTS_DIR) -> Path | None:
    """Return the registry's certificate directory, or None if it does not exist."""
    directory = root / host
    return directory if directory.is_dir() else None


class RawManifest(NamedTuple):
    """The exact bytes of an image manifest or index."""

    media_type: str
    content: bytes

    @property
    def digest(self) -> str:
        return f"sha256:{hashlib.sha256(self.content).hexdigest()}"


class _BufferedResponse(NamedTuple):
    headers: Mapping[str, str]
    body: bytes


class RegistryClient:
    """Client for one repository at one registry endpoint."""

    def __init__(
        self,
        endpoint: RegistryEndpoint,
        repository: str,
        credentials: Credentials,
        *,
        actions: str = "pull",
        has_fallback: bool = False,
        allow_insecure_token_server: bool = True,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        """Create a client. With an empty `repository`, only `ping` works.

        - `actions`: the token scope actions to request, such as `pull,push`.
        - `has_fallback`: other endpoints serve the same images, so don't retry until this one has responded
          successfully.
        - `allow_insecure_token_server`: accept a plain HTTP token server for an HTTPS registry, as Docker
          does.
        """
        self._endpoint, self.host = endpoint, endpoint.host
        self._url = f"{endpoint.url}/v2/{repository}"
        self._scope = f"repository:{repository}:{actions}" if repository else ""
        self._credentials = credentials
        self._authorizations: dict[str, str] = {}
        """Cached Authorization header for each host."""
        if credentials.registry_token:
            self._authorizations[endpoint.host] = f"Bearer {credentials.registry_token}"
        self._allow_insecure_token_server = allow_insecure_token_server
        self.should_retry = not has_fallback
        """Whether failed requests are retried. Always True after the first successful response."""
        self._sleep = sleep

    def ping(self) -> None:
        """Raise RegistryError if the registry is unreachable or rejects the credentials."""
        self._request("GET", self._url).close()

    # -- pull ------------------------------------------------------------------------------------------------
    def resolve_tag(self, tag: str) -> str:
        """Return a tag's digest, or "" if the registry does not report it.

        In that case, `fetch_manifest` reveals the reason. The HEAD request does not count against Docker
        Hub's pull rate limit.
        """
        url = f"{self._url}/manifests/{tag}"
        try:
            with self._request("HEAD", url, {"Accept": ", ".join(MANIFEST_MEDIA_TYPES)}) as response:
                digest = response.headers.get("docker-content-digest") or ""
        except RegistryUnreachable, RegistryBusy:
            raise
        except RegistryError:  # a GET returns more detail, and some registries don't support HEAD
            return ""
        return digest if _DIGEST.fullmatch(digest) else ""

    def fetch_manifest(self, reference: str) -> RawManifest:
        """Fetch a manifest or index by tag or digest."""
        url = f"{self._url}/manifests/{reference}"
        response = self._fetch_document(url, {"Accept": ", ".join(MANIFEST_MEDIA_TYPES)})
        media_type, body = (
            response.headers.get("content-type", "").partition(";")[0].strip().lower(),
            response.body,
        )
        content = parse_json_object(body)
        if content is None:  # for example, a captive portal's login page
            raise RegistryError(summarize_html(f"{url}: the response is not a manifest: {body[:40]!r}"))
        if media_type not in MANIFEST_MEDIA_TYPES:  # some mirrors send the wrong Content-Type
            kind = "index" if "manifests" in content else "manifest"
            media_type = f"application/vnd.oci.image.{kind}.v1+json"
        document = RawManifest(str(content.get("mediaType") or media_type), body)
        _verify_digest(url, reference, document.digest)
        return document

    def fetch_config(self, digest: str) -> bytes:
        """Fetch a small blob, such as an image config, and verify its digest."""
        url = f"{self._url}/blobs/{digest}"
        body = self._fetch_document(url, {}).body
        _verify_digest(url, digest, RawManifest("", body).digest)
        return body

    def list_tags(self) -> list[str]:
        """Fetch all tags of the repository in the registry's order, following pagination."""
        url, tags = f"{self._url}/tags/list?n={_TAGS_PAGE_SIZE}", list[str]()
        # Registries may cap the page size. Quay's maximum is 100.
        requested = set[str]()
        while url not in requested and max(len(tags), len(requested)) <= _MAX_TAGS:
            requested.add(url)
            page = self._fetch_document(url, {})
            content = parse_json_object(page.body)
            if content is None:
                raise RegistryError(
                    summarize_html(f"{_strip_query(url)}: the response is not a tag list: {page.body[:40]!r}")
                )
            # `tags` is null after a repository's last tag is deleted.
            tags += map(str, content.get("tags") or ())
            next_link = _NEXT_LINK.search(page.headers.get("link") or "")
            if next_link is None:
                return tags
            url = urljoin(url, next_link[1])
        if url in requested:
            raise RegistryError(f"{_strip_query(url)}: the registry returned a pagination loop")
        raise RegistryError(f"{_strip_query(url)} has more than {_MAX_TAGS} tags")

    def _fetch_document(self, url: str, headers: Mapping[str, str]) -> _BufferedResponse:
        """Fetch a complete response body, retrying if the connection drops."""
        last_error: Exception = EOFError()
        for attempts_left in reversed(range(_MAX_ATTEMPTS)):
            with self._request("GET", url, headers) as response:
                try:
                    body = _read_document(response)
                    if len(body) > MAX_DOCUMENT_BYTES:
                        raise RegistryError(f"{url} is larger than {MAX_DOCUMENT_BYTES >> 20} MiB")
                    return _BufferedResponse(response.headers, body)
                except OSError as error:
                    last_error = error
            if attempts_left:
                self._sleep(_compute_backoff(attempts_left))
        raise RegistryError(f"download of {url} was interrupted: {last_error}") from last_error

    def stream_blob(self, digest: str, size: int = 0) -> Iterator[bytes]:
        """Yield a blob in chunks, resuming after interruptions.

        `size` is the size from the manifest, or 0 if unknown.
        """
        url, received, attempts_left = f"{self._url}/blobs/{digest}", 0, _MAX_ATTEMPTS
        while True:
            headers = {"Range": f"bytes={received}-"} if received else {}
            with self._request("GET", url, headers) as response:
                skip = received if response.status != 206 else 0  # the server ignored the Range header
                try:
                    for chunk in _read_chunks(response):
                        data, skip = chunk[skip:], max(0, skip - len(chunk))
                        received += len(data)
                        if size and received > size:
                            limit_text = f"the {size} bytes declared in the manifest"
                            raise RegistryError(f"{url} is larger than {limit_text}")
                        if data:
                            # Progress resets the retry budget, so a large blob survives many interruptions.
                            attempts_left = _MAX_ATTEMPTS
                            yield data
                    if received >= size:
                        return
                    last_error: Exception = EOFError(f"unexpected EOF after {received} bytes")
                except OSError as error:
                    last_error = EOFError(f"read failed after {received} bytes: {error}")
            attempts_left -= 1
            if not attempts_left:
                raise RegistryError(f"download of {url} was interrupted: {last_error}") from last_error
            self._sleep(_compute_backoff(attempts_left))

    # -- push ------------------------------------------------------------------------------------------------
    def has_blob(self, digest: str) -> bool:
        try:
            self._request("HEAD", f"{self._url}/blobs/{digest}").close()
        except NotInRegistry:
            return False
        return True

    def put_blob(self, digest: str, size: int, open_content: Callable[[], BinaryIO]) -> None:
        """Upload a blob. `open_content` is called for each attempt and must return a stream at offset 0."""
        for attempts_left in reversed(range(_MAX_ATTEMPTS)):
            # Each attempt starts a new upload session with a new URL.
            with self._request("POST", f"{self._url}/blobs/uploads/", {"Content-Length": "0"}) as response:
                location = urljoin(response.url, response.headers.get("location") or "")
            headers = {"Content-Type": "application/octet-stream", "Content-Length": str(size)}
            try:
                self._request(
                    "PUT", _append_query(location, {"digest": digest}), headers, open_content()
                ).close()
            except RegistryBusy, RegistryUnreachable:
                if not attempts_left:
                    raise
                self._sleep(_compute_backoff(attempts_left))
            else:
                return

    def put_manifest(self, reference: str, manifest: RawManifest) -> None:
        url = f"{self._url}/manifests/{reference}"
        self._request("PUT", url, {"Content-Type": manifest.media_type}, manifest.content).close()

    # -- request handling ------------------------------------------------------------------------------------
    def _request(
        self,
        method: str,
        url: str,
        headers: Mapping[str, str] = {},
        body: bytes | BinaryIO | None = None,
        auth_override: dict[str, str] | None = None,
    ) -> Response:
        """Send a request, handling redirects, auth challenges and retries. Raises RegistryError."""
        authorizations = self._authorizations if auth_override is None else auth_override
        can_replay = body is None or isinstance(body, bytes)
        # A stream body cannot be replayed. The caller reopens it and retries.
        attempts_left = _MAX_ATTEMPTS if can_replay else 1
        redirects_left = _MAX_REDIRECTS
        challenged_hosts = set[str]()
        while True:
            attempts_left -= 1
            host = urlsplit(url).netloc
            try:
                response = self._send_once(method, url, headers, body, authorizations.get(host, ""))
            except _ConnectionInterrupted:
                if not attempts_left or not self.should_retry:
                    raise
                self._sleep(_compute_backoff(attempts_left))
                continue
            if response.status < 300:
                self.should_retry = True
                return response

            # Redirects and auth challenges don't count as failed attempts.
            with response:
                location = response.headers.get("location")
                if response.status in _REDIRECT_STATUSES and can_replay and redirects_left and location:
                    # Switch to GET, as browsers and Go do.
                    if response.status == 303 or (response.status < 303 and method == "POST"):
                        method, body = "GET", None
                    url = urljoin(url, location)
                    redirects_left -= 1
                    attempts_left += 1
                elif response.status == 401 and auth_override is None and host not in challenged_hosts:
                    if not can_replay:
                        authorizations.pop(host, None)
                        raise RegistryBusy(
                            _read_error_message(response)
                        )  # the token expired during the upload
                    # Authenticate once per host. A second 401 means that the credentials are insufficient.
                    challenged_hosts.add(host)
                    challenge = response.headers.get("www-authenticate", "")
                    authorizations[host] = self._handle_challenge(host, challenge)
                    attempts_left += 1
                elif response.status in _RETRYABLE_STATUSES:
                    delay = _get_retry_delay(response.headers, _compute_backoff(attempts_left))
                    if not attempts_left or not self.should_retry or delay > _MAX_RETRY_DELAY:
                        raise RegistryBusy(_read_error_message(response))
                    self._sleep(delay)
                elif response.status == 404:
                    raise NotInRegistry(_read_error_message(response))
                else:
                    raise (_AccessDenied if response.status in (401, 403) else RegistryError)(
                        _read_error_message(response)
                    )

    def _handle_challenge(self, host: str, challenge: str) -> str:
        """Return the Authorization header for a challenge. Only the registry's own host gets credentials."""
        credentials = self._credentials if host == self._endpoint.host else Credentials()
        basic = ""
        if credentials.username:
            pair = f"{credentials.username}:{credentials.password}"
            basic = f"Basic {base64.b64encode(pair.encode()).decode()}"
        bearer = _BEARER.search(challenge)
        if bearer is None:
            if not basic:
                raise RegistryError(f"{self._url}: no basic auth credentials")
            return basic
        return f"Bearer {self._fetch_token(bearer[1], credentials, basic)}"

    def _fetch_token(self, challenge: str, credentials: Credentials, basic: str) -> str:
        """Fetch a bearer token from the realm in the challenge."""
        parameters = dict[str, str]()
        for name, quoted, unquoted in _CHALLENGE_PARAMETER.findall(challenge):
            parameters.setdefault(name.lower(), quoted or unquoted)  # duplicates belong to a later challenge
        query = {"service": parameters.get("service", "")}
        scope = parameters.get("scope") or self._scope  # the registry may use a different repository name
        if scope:
            query["scope"] = scope
        realm = urljoin(f"{self._endpoint.url}/", parameters.get("realm", ""))
        if not self._allow_insecure_token_server and not realm.startswith("https://"):
            raise RegistryError(f"cannot request a token from {realm}: the token server must use HTTPS")
        try:
            if credentials.identity_token:
                refresh = {
                    **query,
                    "grant_type": "refresh_token",
                    "client_id": "shoal",
                    "refresh_token": credentials.identity_token,
                }
                form_headers = {"Content-Type": "application/x-www-form-urlencoded"}
                response = self._request(
                    "POST", realm, form_headers, urlencode(refresh).encode(), auth_override={}
                )
            else:
                response = self._request(
                    "GET", _append_query(realm, query), auth_override={urlsplit(realm).netloc: basic}
                )
        except _AccessDenied as error:
            raise RegistryError(f"unauthorized: {str(error).removeprefix('unauthorized: ')}") from error
        except RegistryError as request_error:
            # Don't raise RegistryUnreachable: the registry itself responded, so it must not be retried
            # without TLS.
            error_type = RegistryBusy if isinstance(request_error, RegistryBusy) else RegistryError
            raise error_type(f"token request failed: {request_error}") from request_error
        with response:
            try:
                content = parse_json_object(_read_document(response)) or {}
            except OSError as read_error:
                raise RegistryError(
                    f"token request failed: cannot read the response from {realm}: {read_error}"
                ) from read_error
        # OAuth 2 servers use `access_token`.
        token = content.get("token") or content.get("access_token")
        if not token:
            raise RegistryError(f"token request failed: {realm} returned no token")
        return str(token)

    def _send_once(
        self,
        method: str,
        url: str,
        headers: Mapping[str, str],
        body: bytes | BinaryIO | None,
        authorization: str,
    ) -> Response:
        """Send a single request and return the response, whatever its status. Raises RegistryUnreachable."""
        fields = {"User-Agent": "shoal", **headers}
        if authorization:
            fields["Authorization"] = authorization
        content = (
            body if body is None or isinstance(body, bytes) else iter(partial(body.read, _CHUNK_SIZE), b"")
        )
        context = self._tls_context if url.lower().startswith("https:") else None
        try:
            return request(
                method, url, fields, content, timeout=_SOCKET_TIMEOUT, context=context, environ=os.environ
            )
        except (OSError, ValueError) as error:  # ValueError: for example, a mirror URL without a scheme
            is_reset = isinstance(error, ConnectionError) and not isinstance(error, ConnectionRefusedError)
            raise (_ConnectionInterrupted if is_reset else RegistryUnreachable)(
                f"{_strip_query(url)}: {error}"
            ) from error

    @cached_property
    def _tls_context(self) -> ssl.SSLContext:
        """The endpoint's TLS context, loaded lazily. Raises RegistryError for an unusable certificate."""
        context = ssl.create_default_context()
        apply_docker_verify_flags(context)
        if self._endpoint.skip_tls_verify:
            # Order matters: Python rejects CERT_NONE while check_hostname is enabled.
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        directory = self._endpoint.certs_dir
        for file in () if directory is None else sorted(directory.iterdir()):
            try:
                if file.suffix == ".crt":
                    context.load_verify_locations(file)
                elif file.suffix == ".cert":
                    context.load_cert_chain(file, file.with_suffix(".key"))
            except OSError as error:  # an invalid certificate or a missing key
                raise RegistryError(f"cannot load certificate {file}: {error.strerror or error}") from error
        return context


class _AccessDenied(RegistryError):
    """The credentials are invalid or do not permit the request."""


class _ConnectionInterrupted(RegistryUnreachable):
    """The connection was lost before the response was complete."""


def _read_chunks(response: Response) -> Iterator[bytes]:
    """Yield the body in chunks of about 1 MiB. On failure, yield the buffered data before raising."""
    buffer = bytearray()
    try:
        while data := response.read1():
            buffer += data
            if len(buffer) >= _CHUNK_SIZE:
                yield bytes(buffer)
                buffer.clear()
    except OSError:
        yield bytes(buffer)
        raise
    yield bytes(buffer)


def _read_document(response: Response) -> bytes:
    """Read the body, but stop as soon as it exceeds MAX_DOCUMENT_BYTES."""
    buffer = bytearray()
    while len(buffer) <= MAX_DOCUMENT_BYTES and (data := response.read1()):
        buffer += data
    return bytes(buffer)


def list_image_platforms(manifest: Mapping[str, Any], config: Mapping[str, Any]) -> list[dict[str, str]]:
    """Return the platforms listed in an image's index or, failing that, the platform in its config."""
    platforms = [entry["platform"] for entry in manifest.get("manifests") or () if "platform" in entry]
    if platforms or not config:
        return platforms
    return [{name: config[name] for name in ("architecture", "os", "variant") if config.get(name)}]


def parse_json_object(body: bytes) -> dict[str, Any] | None:
    """Parse a JSON object. Return None for invalid JSON or any other type."""
    try:
        value = json.loads(body)
    except ValueError, RecursionError:
        return None
    return value if isinstance(value, dict) else None


def _append_query(url: str, parameters: Mapping[str, str]) -> str:
    """Append query parameters to a URL, keeping the existing ones."""
    parts = urlsplit(url)
    queries = [query for query in (parts.query, urlencode(parameters)) if query]
    return urlunsplit(parts._replace(query="&".join(queries)))


def _compute_backoff(attempts_left: int) -> float:
    """Return the delay before the next attempt: 0.5, 1, 2, then 4 seconds."""
    return 0.5 * 2.0 ** max(0, _MAX_ATTEMPTS - 1 - attempts_left)


def _get_retry_delay(headers: Mapping[str, str], default: float) -> float:
    seconds = parse_retry_after(headers.get("retry-after") or "", date=headers.get("date") or "")
    return default if seconds is None else seconds


def _verify_digest(url: str, expected: str, digest: str) -> None:
    if _DIGEST.fullmatch(expected) and digest != expected:
        raise RegistryError(
            f"{url}: digest mismatch: got {digest}. The registry or a proxy returned corrupt content"
        )


def _read_error_message(response: Response) -> str:
    """Read an error response and return its first error, formatted as Docker does."""
    try:
        content = parse_json_object(_read_document(response)) or {}
        if "details" in content:  # Docker Hub's token server
            return str(content["details"])
        [first, *_] = content["errors"]
        return f"{str(first.get('code', '')).lower().replace('_', ' ')}: {first.get('message', '')}"
    except ValueError, KeyError, TypeError, AttributeError, OSError:
        return f"{_strip_query(response.url)}: {response.status} {response.reason}"


def _strip_query(url: str) -> str:
    """Return the URL without its query, which may contain credentials."""
    return url.partition("?")[0]
