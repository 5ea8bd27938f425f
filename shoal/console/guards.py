"""Authentication, CSRF and DNS rebinding protection for the local console. Does no I/O.

A client that passes these checks controls the cluster. Every request must have:
- A Host header that names this machine, to prevent DNS rebinding. The port is ignored, because `ssh -L` can
  change it.
- Same-origin Origin and Sec-Fetch-Site headers. The cookie is not sufficient, because browsers also send it
  from pages on other ports of 127.0.0.1.
- A per-browser session cookie, obtained with a single-use token or pairing code.

Pairing codes have only six digits. To prevent brute-forcing, only one is valid at a time, and it expires
after two minutes or five failed attempts.
"""

import secrets
from collections.abc import Callable, Mapping
from hmac import compare_digest
from typing import NamedTuple

from shoal_common.http.user_agent import describe_user_agent

LOOPBACK_HOSTS = frozenset({"127.0.0.1", "localhost", "::1"})
_TRUSTED_FETCH_SITES = frozenset({"same-origin", "none"})
"""Sec-Fetch-Site values for same-origin requests and user-initiated navigation."""
CODE_TTL, MAX_CODE_ATTEMPTS = 120.0, 5
"""A pairing code's lifetime in seconds, and the number of failed attempts that invalidate it."""
_NOT_SIGNED_IN = (
    "This browser is not signed in. Open the URL printed by `shoal console`, or enter a pairing code."
)
_SIGNED_OUT = "This session was signed out from another browser."


class Rejection(NamedTuple):
    """HTTP status and message for a rejected request."""

    status: int
    text: str


class Browser(NamedTuple):
    """A signed-in browser."""

    id: int
    """Sequential ID. Other browsers can see it, so it must not be derived from the cookie."""
    name: str
    address: str
    since: float


class _PairingCode(NamedTuple):
    digits: str
    expires_at: float
    attempts_left: int = MAX_CODE_ATTEMPTS


class AccessGuard:
    """Manages a console's login tokens, pairing codes and browser sessions."""

    def __init__(
        self,
        generate_secret: Callable[[], str],
        *,
        allowed_hosts: frozenset[str] = LOOPBACK_HOSTS,
        tls: bool = False,
        generate_code: Callable[[], str] = lambda: f"{secrets.randbelow(10**6):06}",
    ) -> None:
        """`allowed_hosts` lists the accepted Host header names.

        It is not enforced with TLS, because the browser verifies the certificate.
        """
        self._generate_secret, self._generate_code = generate_secret, generate_code
        self._allowed_hosts, self._scheme = allowed_hosts, "https" if tls else "http"
        self._tokens: set[str] = set()
        self._used_tokens: set[str] = set()
        self._code: _PairingCode | None = None
        self._browsers: dict[str, Browser] = {}
        """Keyed by cookie value."""
        self._signed_out: set[str] = set()
        self._last_browser_id = 0

    def issue_token(self) -> str:
        """Create a single-use login token."""
        token = self._generate_secret()
        self._tokens.add(token)
        return token

    def check_request(
        self, headers: Mapping[str, str], *, is_mutating: bool, allow_cross_site: bool = False
    ) -> Rejection | None:
        """Return a rejection unless the request has an allowed Host header and is same-origin.

        Mutating requests, meaning anything but a plain GET, must include Origin, which browsers always send
        with them. `allow_cross_site` is for token URLs, which may be linked from another site such as a web
        terminal.
        """
        host = headers.get("Host", "")
        if self._scheme == "http" and parse_hostname(host) not in self._allowed_hosts:
            name = parse_hostname(host)
            return Rejection(
                421,
                f"Hostname {name} is not allowed for this console. Open the URL printed by `shoal console`.",
            )
        return check_origin(
            headers, f"{self._scheme}://{host}", is_mutating=is_mutating, allow_cross_site=allow_cross_site
        )

    def redeem_token(self, token: str) -> Rejection | None:
        """Consume a single-use token. Returns None if it is valid."""
        # Compare in constant time instead of using a set lookup, to prevent timing attacks.
        for valid in self._tokens:
            if _constant_time_equals(valid, token):
                self._tokens.remove(valid)
                self._used_tokens.add(valid)
                return None
        # Used tokens are no longer secret, so a set lookup is safe.
        if token in self._used_tokens:
            return Rejection(
                403,
                "This single-use URL has already been used. Enter a pairing code from the signed-in "
                "browser, or restart `shoal console`.",
            )
        return Rejection(403, "Invalid token. Open the most recent URL printed by `shoal console`.")

    def issue_code(self, *, now: float) -> str:
        """Create a six-digit pairing code, invalidating the previous one. `now` is monotonic time."""
        self._code = _PairingCode(self._generate_code(), now + CODE_TTL)
        return self._code.digits

    def has_code(self, *, now: float) -> bool:
        """Return True if an unexpired pairing code exists."""
        return self._code is not None and now < self._code.expires_at

    def redeem_code(self, submitted: str, *, now: float) -> Rejection | None:
        """Consume the pairing code. A rejection does not reveal whether a code exists."""
        code = self._code
        if code is not None and self.has_code(now=now):
            self._code = None
            if _constant_time_equals(code.digits, "".join(submitted.split())):
                return None
            # After the last attempt, leave the code invalidated.
            if code.attempts_left > 1:
                self._code = code._replace(attempts_left=code.attempts_left - 1)
        return Rejection(
            403,
            "Invalid or expired code. Codes expire after two minutes or five attempts. Generate a new code.",
        )

    def sign_in(self, user_agent: str, address: str, *, now: float) -> str:
        """Register a browser and return its session cookie value.

        `now` is the wall-clock time in seconds.
        """
        self._last_browser_id += 1
        cookie = self._generate_secret()
        self._browsers[cookie] = Browser(self._last_browser_id, describe_user_agent(user_agent), address, now)
        return cookie

    def get_cookie_name(self, host: str) -> str:
        """Return the cookie name. It includes the port, because cookies are shared across ports."""
        return f"shoal-console-{parse_port(host)}"

    def find_browser(self, cookies: Mapping[str, str], host: str) -> Browser | None:
        """Return the browser identified by the session cookie, or None."""
        value = cookies.get(self.get_cookie_name(host), "")
        for cookie, browser in self._browsers.items():
            if _constant_time_equals(cookie, value):
                return browser
        return None

    def explain_unauthenticated(self, cookies: Mapping[str, str], host: str) -> Rejection:
        """Return the 401 rejection for a browser that is not signed in."""
        was_signed_in = cookies.get(self.get_cookie_name(host)) in self._signed_out
        return Rejection(401, _SIGNED_OUT if was_signed_in else _NOT_SIGNED_IN)

    @property
    def browsers(self) -> list[Browser]:
        """Signed-in browsers, oldest first."""
        return list(self._browsers.values())

    def sign_out(self, browser_id: int) -> bool:
        """Revoke a browser's session. Returns True if it was signed in."""
        cookies = [cookie for cookie, browser in self._browsers.items() if browser.id == browser_id]
        for cookie in cookies:
            del self._browsers[cookie]
            self._signed_out.add(cookie)
        return bool(cookies)


# -- helpers -------------------------------------------------------------------------------------------------
def check_origin(
    headers: Mapping[str, str], expected_origin: str, *, is_mutating: bool, allow_cross_site: bool = False
) -> Rejection | None:
    """Return a rejection if the request is cross-origin. See `AccessGuard.check_request` for the flags."""
    origin = headers.get("Origin")
    if origin is not None and origin.lower() != expected_origin.lower():
        return _reject_cross_origin(origin)
    if origin is None and is_mutating:
        return Rejection(403, "Request blocked: missing Origin header.")
    # Older browsers omit this header and are covered only by the other checks.
    if not allow_cross_site and headers.get("Sec-Fetch-Site", "none") not in _TRUSTED_FETCH_SITES:
        return _reject_cross_origin("another site")
    return None


def _reject_cross_origin(site: str) -> Rejection:
    return Rejection(403, f"Cross-origin request from {site} blocked. Only same-origin requests are allowed.")


def _constant_time_equals(expected: str, received: str) -> bool:
    # headers can contain arbitrary bytes
    return compare_digest(expected.encode(), received.encode(errors="replace"))


def parse_hostname(host: str) -> str:
    """Return the hostname in a Host header, without the port or IPv6 brackets."""
    if host.startswith("["):
        return host[1:].partition("]")[0].lower()
    return host.partition(":")[0].lower()


def parse_port(host: str) -> str:
    _, colon, port = host.rpartition("]")[2].rpartition(":")
    return port if colon and port.isdigit() else "0"


def build_content_security_policy(nonce: str = "", *, form_action: str = "none") -> str:
    """Return a Content-Security-Policy that allows only the console's own resources.

    `nonce` permits the inline styles that the terminal library injects. `form_action` is the `form-action`
    keyword.
    """
    styles = f"'self' 'nonce-{nonce}'" if nonce else "'self'"
    return (
        f"default-src 'none'; script-src 'self'; style-src {styles}; connect-src 'self'; "
        f"img-src 'self' data:; base-uri 'none'; form-action '{form_action}'; frame-ancestors 'none'"
    )
