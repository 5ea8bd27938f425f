"""ACME client (RFC 8555) with support for renewal information (ARI, RFC 9773).

Each call performs one step of an order, so that an order can resume after a leader change.
docs/design/networking.md#ingress-certificates explains why no library is used.
"""

import asyncio
import base64
import enum
import json
import os
import ssl
from collections.abc import Mapping, Sequence
from email.utils import parsedate_to_datetime
from hashlib import sha256
from typing import Any, NamedTuple, Protocol

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec.structs import replace
lazy import jwt

from shoal_common.aio.clock import Clock
from shoal_common.api.errors import ShoalError
from shoal_common.api.ingress.certificates import AcmeAccount, AcmeSettings
from shoal_common.api.ingress.eab_key import EabKey
from shoal_common.http.client import HttpResponse
from shoal_common.http.dial import describe_connection_error
from shoal_common.http.external_client import request
from shoal_common.http.protocol import RemoteProtocolError
from shoal_common.http.trust import load_client_context
from shoal_common.text.escape import escape_control_chars, truncate_preserving_urls
from shoal_common.text.timestamps import parse_rfc3339

REQUEST_TIMEOUT = 30.0
"""In seconds."""
MAX_NONCE_ATTEMPTS = 5
"""Attempts per request, each with a fresh nonce. A CA may invalidate nonces at any time."""
NONCE_INTERVAL = 0.1
"""Seconds between `newNonce` requests. Let's Encrypt limits their burst to 10."""
MAX_DETAIL_LENGTH = 300
INVALID_DIRECTORY_MESSAGE = "the response is not a valid ACME directory"
HTTP_01, DNS_01 = "http-01", "dns-01"
"""Supported challenge types."""
EAB_REQUIRED, EAB_REJECTED = "externalAccountRequired", "externalAccountRefused"
"""External account binding (EAB) error types. The second is our own: CAs differ for an invalid key."""
_ERROR_URN_PREFIX = "urn:ietf:params:acme:error:"


# -- responses and errors ------------------------------------------------------------------------------------
class AcmeError(Exception):
    """The CA rejected a request. The message comes from the CA."""

    def __init__(self, kind: str, detail: str, *, status: int = 0, retry_after: float = 0.0) -> None:
        super().__init__(detail)
        self.kind = kind
        """ACME error type without the URN prefix, e.g. `rateLimited`."""
        self.detail = detail
        self.status = status
        self.retry_after = retry_after
        """In seconds, or 0 if the CA sent no `Retry-After`."""


class UnknownAccountError(AcmeError):
    """The CA does not recognize the account."""


class ChallengeAlreadyStarted(AcmeError):
    """Validation of the challenge is already in progress or complete."""


class CaUnavailable(Exception):
    """The CA is unreachable or sent an invalid response."""


class CaServerError(CaUnavailable):
    """The CA returned a 5xx status for this request. Other requests may succeed."""

    def __init__(self, message: str, *, retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after
        """In seconds, or 0 if the CA sent no `Retry-After`."""


class OrderStatus(enum.StrEnum):
    PENDING = "pending"
    READY = "ready"
    PROCESSING = "processing"
    VALID = "valid"
    INVALID = "invalid"


class Challenge(NamedTuple):
    """An ACME challenge that proves control of a domain name."""

    kind: str
    """`HTTP_01` or `DNS_01`."""
    name: str
    """The domain name without any `*.` prefix."""
    url: str
    token: str
    key_authorization: str
    """The value that the CA expects: the body at `challenge_path(token)`, or its digest in the TXT record
    `_acme-challenge.NAME`.
    """


class OrderState(NamedTuple):
    """The current state of an ACME order."""

    url: str
    status: OrderStatus
    challenges: tuple[Challenge, ...] = ()
    """Challenges of the pending authorizations. Completing one per name is sufficient."""
    finalize_url: str = ""
    certificate_url: str = ""
    error: AcmeError | None = None
    """Why the order is invalid."""


class RenewalWindow(NamedTuple):
    """The CA's suggested renewal window, in Unix nanoseconds."""

    start: int
    end: int


class AcmeClient(Protocol):
    """ACME operations for the cluster's account. All methods raise AcmeError or CaUnavailable."""

    async def create_order(self, name: str, *, replaces: bytes) -> OrderState:
        """Create an order.

        `replaces` is the PEM of the certificate being renewed. CAs apply higher rate limits to renewals.
        """
        ...

    async def fetch_order(self, url: str) -> OrderState: ...

    async def accept_challenge(self, challenge: Challenge) -> None:
        """Ask the CA to validate the challenge. Can also raise ChallengeAlreadyStarted."""
        ...

    async def finalize(self, order: OrderState, csr: bytes) -> None:
        """Finalize the order with a DER-encoded CSR."""
        ...

    async def fetch_chain(self, order: OrderState) -> str:
        """Download the PEM certificate chain of a valid order."""
        ...

    async def fetch_renewal_window(self, pem: bytes) -> RenewalWindow | None:
        """Return the certificate's suggested renewal window, or None if the CA does not support ARI."""
        ...


class AcmeClientFactory(Protocol):
    async def __call__(
        self, settings: AcmeSettings, account: AcmeAccount, eab: EabKey | None
    ) -> tuple[AcmeClient, AcmeAccount]:
        """Return a client and the account, registering the account if it has no URL yet.

        `eab` is the external account binding key, if any. Raises AcmeError or CaUnavailable.
        """
        ...


# -- keys and signing ----------------------------------------------------------------------------------------
def challenge_path(token: str) -> str:
    return f"/.well-known/acme-challenge/{token}"


def compute_thumbprint(key: bytes) -> str:
    """Return the JWK thumbprint of an account key (RFC 7638)."""
    return JwsSigner(key).thumbprint


def generate_key() -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def build_csr(name: str, key: bytes) -> bytes:
    """Return a DER-encoded CSR for the name."""
    names = x509.SubjectAlternativeName([x509.DNSName(name)])
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    builder = builder.add_extension(names, critical=False)
    return builder.sign(_load_private_key(key), hashes.SHA256()).public_bytes(serialization.Encoding.DER)


def _load_private_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(pem, None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key


def _b64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _sign_jws(
    payload: bytes, key: ec.EllipticCurvePrivateKey | bytes, algorithm: str, header: Mapping[str, object]
) -> dict[str, str]:
    """Return a JWS in the flattened JSON serialization (RFC 7515, section 7.2.2)."""
    try:
        token = jwt.PyJWS().encode(payload, jwt.Key.load(key, algorithm), headers={**header, "typ": None})
    except jwt.InvalidKeyError as error:
        raise AcmeError("malformed", str(error)) from error
    return dict(zip(("protected", "payload", "signature"), token.split("."), strict=True))


class JwsSigner:
    """Signs requests with the account key (ES256)."""

    def __init__(self, pem: bytes) -> None:
        self._key = _load_private_key(pem)
        point = self._key.public_key().public_numbers()
        self.jwk = {
            "crv": "P-256",
            "kty": "EC",
            "x": _b64url(point.x.to_bytes(32, "big")),
            "y": _b64url(point.y.to_bytes(32, "big")),
        }
        thumbprint = json.dumps(self.jwk, sort_keys=True, separators=(",", ":"))
        self.thumbprint = _b64url(sha256(thumbprint.encode()).digest())

    def sign(self, payload: object, *, url: str, nonce: str, account: str) -> bytes:
        """Return a JWS request body. A `payload` of None makes it a POST-as-GET."""
        key_header = {"kid": account} if account else {"jwk": self.jwk}
        body = b"" if payload is None else json.dumps(payload).encode()
        return json.dumps(
            _sign_jws(body, self._key, "ES256", {"nonce": nonce, "url": url, **key_header})
        ).encode()

    def build_eab(self, eab: EabKey, *, url: str) -> Mapping[str, str]:
        """Return the external account binding for this key (RFC 8555, section 7.3.4)."""
        return _sign_jws(json.dumps(self.jwk).encode(), eab.key, "HS256", {"kid": eab.kid, "url": url})

    def parse_challenge(self, name: str, challenge: Mapping[str, Any]) -> Challenge:
        kind, token = challenge["type"], challenge["token"]
        key_authorization = f"{token}.{self.thumbprint}"
        if kind == DNS_01:
            key_authorization = _b64url(sha256(key_authorization.encode()).digest())
        return Challenge(kind, name, challenge["url"], token, key_authorization)


# -- HTTP client ---------------------------------------------------------------------------------------------
class HttpAcmeClient:
    """Implements `AcmeClient` over HTTPS."""

    def __init__(
        self,
        context: ssl.SSLContext,
        account: AcmeAccount,
        clock: Clock,
        environ: Mapping[str, str] = os.environ,
    ) -> None:
        self._clock, self._environ = clock, environ
        self._signer = JwsSigner(account.key)
        self._account = account
        self._directory: Mapping[str, Any] = {}
        self._nonces: list[str] = []
        self._nonce_lock, self._next_nonce_at = asyncio.Lock(), 0.0
        self._context = context

    async def ensure_account(self, email: str, eab: EabKey | None) -> AcmeAccount:
        """Fetch the ACME directory, then register the account or update its contact email."""
        try:
            self._directory = _parse_json_object(await self._request("GET", self._account.server))
        except AcmeError as error:
            raise CaUnavailable(f"{INVALID_DIRECTORY_MESSAGE}: {error.detail}") from error
        if not isinstance(self._directory.get("newOrder"), str):
            raise CaUnavailable(INVALID_DIRECTORY_MESSAGE)
        contact = {"contact": [f"mailto:{email}"]}
        if not self._account.url:
            response = await self._new_account(contact, eab)
            self._account = replace(self._account, email=email, url=response.headers.get("location", ""))
        elif self._account.email != email:
            await self._post(self._account.url, contact)
            self._account = replace(self._account, email=email)
        return self._account

    async def _new_account(self, contact: Mapping[str, object], eab: EabKey | None) -> HttpResponse:
        url, payload = self._directory["newAccount"], {**contact, "termsOfServiceAgreed": True}
        if eab is None:
            if (self._directory.get("meta") or {}).get("externalAccountRequired"):
                raise AcmeError(EAB_REQUIRED, "externalAccountRequired is set in the ACME directory")
            return await self._post(url, payload)
        try:
            return await self._post(
                url, {**payload, "externalAccountBinding": self._signer.build_eab(eab, url=url)}
            )
        except AcmeError as error:
            # These errors are unrelated to the EAB key.
            if error.kind in ("rateLimited", "invalidContact", "unsupportedContact"):
                raise
            raise AcmeError(EAB_REJECTED, error.detail, status=error.status) from error

    async def create_order(self, name: str, *, replaces: bytes) -> OrderState:
        payload: dict[str, object] = {"identifiers": [{"type": "dns", "value": name}]}
        if replaces and "renewalInfo" in self._directory:
            try:
                return await self._submit_order({**payload, "replaces": ari_certificate_id(replaces)})
            except AcmeError as error:  # another order may already have replaced the certificate
                # Retrying without `replaces` would face a stricter rate limit.
                if error.kind == "rateLimited":
                    raise
        return await self._submit_order(payload)

    async def _submit_order(self, payload: Mapping[str, object]) -> OrderState:
        response = await self._post(self._directory["newOrder"], payload)
        return await self._fetch_order_state(
            response.headers.get("location", ""), _parse_json_object(response)
        )

    async def fetch_order(self, url: str) -> OrderState:
        return await self._fetch_order_state(url, _parse_json_object(await self._post(url, None)))

    async def _fetch_order_state(self, url: str, order: Mapping[str, Any]) -> OrderState:
        """Build the order's state, fetching its authorizations if it is pending or invalid."""
        status, error = OrderStatus(order["status"]), None
        if order.get("error"):
            error = parse_problem_document(order["error"])
        pending = list[Challenge]()
        authorization_urls = (
            order["authorizations"] if status in (OrderStatus.PENDING, OrderStatus.INVALID) else ()
        )
        for authorization_url in authorization_urls:
            authorization = _parse_json_object(await self._post(authorization_url, None))
            challenges = authorization["challenges"]
            errors = [
                parse_problem_document(challenge["error"])
                for challenge in challenges
                if challenge.get("error")
            ]
            if errors:
                error = errors[0]
            if authorization["status"] == "pending":
                name = authorization["identifier"]["value"]
                supported = [challenge for challenge in challenges if challenge["type"] in (HTTP_01, DNS_01)]
                pending += [self._signer.parse_challenge(name, challenge) for challenge in supported]
            elif authorization["status"] != "valid":
                status = OrderStatus.INVALID
        return OrderState(
            url, status, tuple(pending), order.get("finalize", ""), order.get("certificate", ""), error
        )

    async def accept_challenge(self, challenge: Challenge) -> None:
        try:
            await self._post(challenge.url, {})
        except AcmeError as error:
            if error.kind in ("malformed", "conflict"):
                raise ChallengeAlreadyStarted(error.kind, error.detail) from error
            raise

    async def finalize(self, order: OrderState, csr: bytes) -> None:
        await self._post(order.finalize_url, {"csr": _b64url(csr)})

    async def fetch_chain(self, order: OrderState) -> str:
        return (await self._post(order.certificate_url, None)).body.decode("ascii", "replace")

    async def fetch_renewal_window(self, pem: bytes) -> RenewalWindow | None:
        url = self._directory.get("renewalInfo")
        if not url:
            return None
        response = await self._request("GET", f"{url.rstrip('/')}/{ari_certificate_id(pem)}")
        window = _parse_json_object(response)["suggestedWindow"]
        return RenewalWindow(parse_rfc3339(window["start"]), parse_rfc3339(window["end"]))

    async def _post(self, url: str, payload: object) -> HttpResponse:
        for attempt in range(MAX_NONCE_ATTEMPTS):
            nonce = self._nonces.pop() if self._nonces else await self._wait_for_nonce()
            body = self._signer.sign(payload, url=url, nonce=nonce, account=self._account.url)
            try:
                return await self._request("POST", url, body)
            except AcmeError as error:
                if error.kind != "badNonce" or attempt == MAX_NONCE_ATTEMPTS - 1:
                    raise
                # Assume that all nonces are stale, except the one that came with this error.
                del self._nonces[:-1]
        raise AssertionError

    async def _wait_for_nonce(self) -> str:
        """Request a nonce, unless another response provides one while this request waits for its turn."""
        async with self._nonce_lock:
            if not self._nonces:
                await self._clock.sleep(max(0.0, self._next_nonce_at - self._clock.monotonic()))
            if self._nonces:
                return self._nonces.pop()
            self._next_nonce_at = self._clock.monotonic() + NONCE_INTERVAL
        await self._request("HEAD", self._directory["newNonce"])
        if not self._nonces:
            raise CaUnavailable("the CA did not return a nonce")
        return self._nonces.pop()

    async def _request(self, method: str, url: str, body: bytes = b"") -> HttpResponse:
        headers = [("Content-Type", "application/jose+json")] if body else []
        try:
            async with self._clock.timeout(REQUEST_TIMEOUT):
                response = await request(
                    method, url, body, headers, environ=self._environ, context=self._context
                )
        except TimeoutError:
            raise CaUnavailable(f"timed out after {REQUEST_TIMEOUT:g} s") from None
        except OSError as error:
            raise CaUnavailable(escape_control_chars(describe_connection_error(error))) from error
        except (RemoteProtocolError, ShoalError) as error:
            raise CaUnavailable(escape_control_chars(str(error))) from error
        # Save the nonce for the next request (RFC 8555, section 6.5).
        if nonce := response.headers.get("replay-nonce"):
            self._nonces.append(nonce)
        if response.status < 300:
            return response
        try:
            problem = json.loads(response.body)
        except ValueError:
            problem = None
        if not isinstance(problem, dict):
            problem = {}
        acme_error = parse_problem_document(problem, response.status, self._parse_retry_after(response))
        # A rate-limited request can also get a 503, but with the `rateLimited` type.
        if response.status >= 500 and acme_error.kind != "rateLimited":
            raise CaServerError(f"{response.status}: {acme_error.detail}", retry_after=acme_error.retry_after)
        raise acme_error

    def _parse_retry_after(self, response: HttpResponse) -> float:
        """Return the `Retry-After` delay in seconds. The header holds a number or an HTTP date."""
        value = response.headers.get("retry-after", "")
        if value.isdecimal():
            return float(value)
        try:
            return max(0.0, parsedate_to_datetime(value).timestamp() - self._clock.wall() / 1e9)
        except TypeError, ValueError:
            return 0.0


def _parse_json_object(response: HttpResponse) -> Mapping[str, Any]:
    """Parse the response body as a JSON object. Raises CaUnavailable if it is not one."""
    try:
        content = json.loads(response.body)
    except ValueError:
        content = None
    if not isinstance(content, dict):
        raise CaUnavailable(INVALID_DIRECTORY_MESSAGE)
    return content


def parse_problem_document(
    problem: Mapping[str, Any], status: int = 0, retry_after: float = 0.0
) -> AcmeError:
    """Convert a problem document (RFC 7807) to an error, preferring the details of its subproblems."""
    subproblems: Sequence[Mapping[str, Any]] = problem.get("subproblems") or ()
    detail = "; ".join(str(subproblem.get("detail", "")) for subproblem in subproblems)
    detail = detail or str(problem.get("detail", "")) or f"status {status}"
    detail = escape_control_chars(" ".join(detail.split()))
    kind = str(problem.get("type", "")).removeprefix(_ERROR_URN_PREFIX)
    if kind == "userActionRequired" and problem.get("instance"):
        detail += f" {escape_control_chars(str(problem['instance']))}"  # URL that the user must visit
    error_type = UnknownAccountError if kind == "accountDoesNotExist" else AcmeError
    return error_type(
        kind, truncate_preserving_urls(detail, MAX_DETAIL_LENGTH), status=status, retry_after=retry_after
    )


def ari_certificate_id(pem: bytes) -> str:
    """Return the certificate's ARI identifier (RFC 9773, section 4.1)."""
    leaf = x509.load_pem_x509_certificate(pem)
    issuer = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier or b""
    serial = leaf.serial_number.to_bytes(leaf.serial_number.bit_length() // 8 + 1, "big")
    return f"{_b64url(issuer)}.{_b64url(serial)}"


async def open_acme_client(
    settings: AcmeSettings, account: AcmeAccount, eab: EabKey | None, clock: Clock
) -> tuple[AcmeClient, AcmeAccount]:
    """Implements `AcmeClientFactory` once `clock` is bound."""
    client = HttpAcmeClient(await load_client_context(settings.root), account, clock)
    return client, await client.ensure_account(settings.email, eab)
