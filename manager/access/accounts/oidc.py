"""Single sign-on using the OpenID Connect authorization code flow with PKCE.

`OIDCClient.start_login` redirects the browser to the provider, and `finish_login` exchanges the returned code
for the user's identity. `resolve_oidc_user` maps that identity to a cluster user.

Any manager may handle the callback, so the browser stores the `OIDCLoginState`. The state also ties the
callback to the browser that started the login, which prevents login CSRF.
"""

import hmac
import json
import os
import ssl
from base64 import b64encode, urlsafe_b64encode
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode, urlsplit

import msgspec
lazy import jwt

from shoal_common.aio.clock import Clock
from shoal_common.api.access.accounts import Identity, Passkey, Password
from shoal_common.api.access.oidc_settings import OidcSettings
from shoal_common.api.access.teams import GROUP_PREFIX, Teams, is_group, is_valid_user_name
from shoal_common.api.errors import Forbidden, ShoalError, Unauthorized, Unavailable
from shoal_common.api.values import Value
from shoal_common.http.dial import describe_connection_error
from shoal_common.http.external_client import request
from shoal_common.http.protocol import RemoteProtocolError
from shoal_common.http.trust import load_client_context
from shoal_common.text.escape import escape_control_chars, truncate_preserving_urls

REQUEST_TIMEOUT = 5.0
"""Timeout for each request to the provider, in seconds. A user is waiting for the result."""
DISCOVERY_PATH = "/.well-known/openid-configuration"
"""Path of the discovery document, relative to the issuer URL."""
SCOPES = "openid profile email"
GROUPS_CLAIM = "groups"
"""Claim that lists the user's groups. Some providers require a scope of the same name."""
SIGNING_ALGORITHMS = (
    "RS256",
    "RS384",
    "RS512",
    "PS256",
    "PS384",
    "PS512",
    "ES256",
    "ES384",
    "ES512",
    "EdDSA",
)
"""Asymmetric algorithms only: with HS256, anyone who has the client secret could sign tokens."""
MAX_CLOCK_SKEW = 60
"""Tolerated clock skew of the provider, in seconds."""
MAX_REASON_LENGTH = 200
_PERSONAL_TENANT = "9188040d-6c67-4c5b-b112-36a304b66dad"
"""The Entra ID tenant of personal Microsoft accounts."""


class OIDCLoginState(Value, frozen=True, kw_only=True):
    """State of a pending login, stored by the browser during the redirect.

    The browser may read it, but third parties must not.
    """

    state: str
    """CSRF token, echoed in the callback."""
    nonce: str
    """Echoed in the ID token to prevent replay."""
    verifier: str
    """PKCE code verifier (RFC 7636). The authorization request contains only its digest."""


class OIDCUser(NamedTuple):
    """A user's identity as reported by the provider."""

    subject: str
    """Stable user ID at the provider, never reassigned."""
    names: Sequence[str]
    """The verified email addresses, and the user name unless it looks like an address."""
    groups: frozenset[str] = frozenset()
    hints: Sequence[str] = ()
    """Reasons why an email address or the groups were omitted, shown if the user is in no team."""


class _ProviderMetadata(Value, frozen=True, kw_only=True, rename=None):
    """Subset of the OIDC discovery document. Field names follow the specification."""

    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)
    scopes_supported: tuple[str, ...] = ()


class OIDCClient:
    """OIDC relying party. Methods raise Unavailable if the provider is unreachable or misbehaves."""

    def __init__(
        self,
        clock: Clock,
        provider: OidcSettings,
        *,
        client_secret: str,
        redirect_uri: str,
        with_groups: bool = False,
        environ: Mapping[str, str] = os.environ,
    ) -> None:
        """`client_secret` is empty for a public client.

        Set `with_groups` if any team includes a group, so that the user's groups are requested.
        """
        self.provider = provider
        self._clock, self._client_secret, self._redirect_uri = clock, client_secret, redirect_uri
        self._with_groups, self._environ = with_groups, environ
        self._ssl_context: ssl.SSLContext | None = None

    async def start_login(self, generate_secret: Callable[[], str]) -> tuple[str, OIDCLoginState]:
        """Return the authorization URL and the state that the browser must store."""
        # A verifier must have at least 43 characters (RFC 7636, section 4.1).
        login_state = OIDCLoginState(
            state=generate_secret(), nonce=generate_secret(), verifier=generate_secret() + generate_secret()
        )
        metadata = await self._fetch_metadata()
        # Some providers reject unknown scopes.
        should_request_groups = self._with_groups and GROUPS_CLAIM in metadata.scopes_supported
        challenge = urlsafe_b64encode(sha256(login_state.verifier.encode()).digest()).decode().rstrip("=")
        query = {
            "response_type": "code",
            "client_id": self.provider.client,
            "redirect_uri": self._redirect_uri,
            "scope": f"{SCOPES} {GROUPS_CLAIM}" if should_request_groups else SCOPES,
            "state": login_state.state,
            "nonce": login_state.nonce,
            "code_challenge": challenge,
            "code_challenge_method": "S256",
        }
        # The endpoint URL may already have a query string.
        separator = "&" if urlsplit(metadata.authorization_endpoint).query else "?"
        return f"{metadata.authorization_endpoint}{separator}{urlencode(query)}", login_state

    async def finish_login(self, login_state: OIDCLoginState, callback_query: Mapping[str, str]) -> OIDCUser:
        """Validate the callback, redeem the authorization code and return the authenticated user.

        Raises Unauthorized if another browser started the login, or if authentication at the provider failed.
        """
        if not hmac.compare_digest(callback_query.get("state", "").encode(), login_state.state.encode()):
            raise Unauthorized(
                "the sign-in request has expired or was started in another browser. Sign in again",
                code="sso_state_mismatch",
            )
        # If present, the `iss` parameter must match (RFC 9207).
        if callback_query.get("iss", self.provider.issuer) != self.provider.issuer:
            raise Unauthorized(
                f"the sign-in response was not issued by {self.provider.name}. Sign in again",
                code="sso_issuer_mismatch",
            )
        if "error" in callback_query:
            reason = callback_query.get("error_description") or callback_query["error"]
            raise Unauthorized(
                f"{self.provider.name} denied the sign-in request: {_sanitize(reason)}", code="sso_denied"
            )
        metadata = await self._fetch_metadata()
        tokens = await self._exchange_code(metadata, login_state, callback_query.get("code", ""))
        keys = await self._request_json("GET", metadata.jwks_uri)
        try:
            claims = verify_id_token(str(tokens.get("id_token")), keys, self.provider.client, metadata.issuer)
        except ValueError as error:
            raise self._provider_error(f"invalid ID token: {error}") from error
        if not hmac.compare_digest(str(claims.get("nonce")).encode(), login_state.nonce.encode()):
            raise Unauthorized(
                f"the response from {self.provider.name} does not match this sign-in request. Sign in again",
                code="sso_nonce_mismatch",
            )
        return await self._fetch_user(metadata.userinfo_endpoint, tokens, claims)

    async def _fetch_user(
        self, userinfo_url: str, tokens: Mapping[str, Any], claims: Mapping[str, Any]
    ) -> OIDCUser:
        """Return the user of an ID token, completed from the userinfo endpoint.

        Okta, for example, only reports there whether an address is verified.
        """
        oidc_user = parse_oidc_user(claims, {}, with_groups=self._with_groups)
        is_incomplete = not oidc_user.names or (self._with_groups and GROUPS_CLAIM not in claims)
        if not userinfo_url or (_get_verified_emails(claims) and not is_incomplete):
            return oidc_user
        try:
            userinfo = await self._fetch_userinfo(userinfo_url, tokens, claims)
        except Unavailable as error:
            if is_incomplete:
                raise
            # Some providers deny access to this endpoint. The user name may be enough.
            return oidc_user._replace(hints=(*oidc_user.hints, f"The userinfo request failed: {error}"))
        return parse_oidc_user(claims, userinfo, with_groups=self._with_groups)

    async def _fetch_metadata(self) -> _ProviderMetadata:
        document = await self._request_json("GET", self.provider.issuer.rstrip("/") + DISCOVERY_PATH)
        try:
            metadata = msgspec.convert(document, _ProviderMetadata)
        except msgspec.ValidationError as error:
            raise self._provider_error(f"invalid discovery document: {error}") from error
        if "{tenantid}" in metadata.issuer:
            raise self._provider_error(
                "the issuer is an Entra ID multi-tenant endpoint. Use your tenant ID instead: "
                f"issuer={metadata.issuer.replace('{tenantid}', 'TENANT_ID')}"
            )
        # The issuer must match exactly (OpenID Connect Discovery, section 4.3).
        if metadata.issuer != self.provider.issuer:
            raise self._provider_error(
                f"issuer mismatch: the provider reports {_sanitize(metadata.issuer)}. Set the issuer to "
                "exactly this value"
            )
        endpoints = (metadata.authorization_endpoint, metadata.token_endpoint, metadata.jwks_uri)
        if not all(
            endpoint.startswith("https://")
            for endpoint in (*endpoints, metadata.userinfo_endpoint or "https://")
        ):
            raise self._provider_error("the discovery document lists a non-HTTPS endpoint")
        return metadata

    async def _exchange_code(
        self, metadata: _ProviderMetadata, login_state: OIDCLoginState, code: str
    ) -> Mapping[str, Any]:
        """Exchange the authorization code for tokens."""
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": self._redirect_uri,
            "code_verifier": login_state.verifier,
        }
        headers = [("Content-Type", "application/x-www-form-urlencoded")]
        client, methods = self.provider.client, metadata.token_endpoint_auth_methods_supported
        if self._client_secret and "client_secret_basic" in methods:
            # URL-encode both values before joining them (RFC 6749, section 2.3.1).
            credentials = f"{quote(client, safe='')}:{quote(self._client_secret, safe='')}"
            headers.append(("Authorization", f"Basic {b64encode(credentials.encode()).decode()}"))
        else:
            form["client_id"] = client
            if self._client_secret:
                form["client_secret"] = self._client_secret
        return await self._request_json("POST", metadata.token_endpoint, urlencode(form).encode(), headers)

    async def _fetch_userinfo(
        self, url: str, tokens: Mapping[str, Any], claims: Mapping[str, Any]
    ) -> Mapping[str, Any]:
        """Query the userinfo endpoint, the only source of names and groups for some providers."""
        bearer = [("Authorization", f"Bearer {tokens.get('access_token')}")]
        userinfo = await self._request_json("GET", url, extra_headers=bearer)
        # The subject must match the ID token (OpenID Connect Core, section 5.3.2).
        if userinfo.get("sub") != claims["sub"]:
            raise self._provider_error("the userinfo subject does not match the ID token")
        return userinfo

    # -- requests --------------------------------------------------------------------------------------------
    async def _request_json(
        self, method: str, url: str, body: bytes = b"", extra_headers: Sequence[tuple[str, str]] = ()
    ) -> Mapping[str, Any]:
        """Send a request to the provider and return the JSON response body."""
        if self._ssl_context is None:
            self._ssl_context = await load_client_context()
        headers = [("Accept", "application/json"), *extra_headers]
        try:
            async with self._clock.timeout(REQUEST_TIMEOUT):
                response = await request(
                    method, url, body, headers, environ=self._environ, context=self._ssl_context
                )
        except TimeoutError:
            raise self._provider_error(f"request timed out after {REQUEST_TIMEOUT:g} s") from None
        except OSError as error:
            raise self._provider_error(describe_connection_error(error)) from error
        except (RemoteProtocolError, ShoalError) as error:
            raise self._provider_error(str(error)) from error
        try:
            payload = json.loads(response.body)
        except ValueError:
            payload = None
        if not isinstance(payload, dict):
            payload = {}
        # The code is expired or already used. The user can fix this by logging in again.
        if payload.get("error") == "invalid_grant":
            raise Unauthorized(
                f"{self.provider.name} rejected the authorization code. Sign in again",
                code="sso_invalid_grant",
            )
        if response.status != 200:
            reason = payload.get("error_description") or payload.get("error") or "no reason given"
            raise self._provider_error(f"request failed with status {response.status}: {reason}")
        return payload

    def _provider_error(self, reason: str) -> Unavailable:
        return Unavailable(
            f"cannot sign in with {self.provider.name}: {_sanitize(reason)}", code="sso_provider_error"
        )


def _sanitize(text: str) -> str:
    """Escape and truncate untrusted text for use in a message."""
    return truncate_preserving_urls(escape_control_chars(text), MAX_REASON_LENGTH)


# -- claims --------------------------------------------------------------------------------------------------
def verify_id_token(token: str, jwks: Mapping[str, Any], client_id: str, issuer: str) -> Mapping[str, Any]:
    """Verify an ID token against the provider's JSON Web Key Set and return its claims.

    The caller must check the nonce. Raises ValueError if the token is invalid.
    """
    try:
        key_id = jwt.get_unverified_header(token).get("kid")
        signing_keys = jwt.PyJWKSet.from_dict(dict(jwks)).keys
        candidates = [key for key in signing_keys if key_id is None or key.key_id == key_id]
        # Without a key ID, the set must contain exactly one key (OpenID Connect Core, section 10.1).
        if len(candidates) != 1:
            raise ValueError("unknown signing key")
        claims: dict[str, Any] = jwt.decode(
            token,
            candidates[0],
            algorithms=SIGNING_ALGORITHMS,
            audience=client_id,
            issuer=issuer,
            leeway=MAX_CLOCK_SKEW,
            options={"require": ["sub", "aud", "iss", "exp", "iat"]},
        )
    except jwt.PyJWTError as error:
        raise ValueError(str(error)) from error
    # With multiple audiences, `azp` identifies the requesting client (section 3.1.3.7).
    if claims.get("azp", client_id) != client_id:
        raise ValueError("issued to a different client")
    return claims


def parse_oidc_user(claims: Mapping[str, Any], userinfo: Mapping[str, Any], *, with_groups: bool) -> OIDCUser:
    """Return the user that an ID token and a userinfo response describe.

    Users can often choose their user name and an unverified address. Neither may stand for an email address
    here, because administrators and applications trust such a name to belong to the owner of the mailbox.
    """
    emails = _get_verified_emails(claims) or _get_verified_emails(userinfo)
    username = next(iter(_get_string_claims((claims, userinfo), "preferred_username")), "")
    names = [*emails, username] if username and "@" not in username else emails
    claimed = [*_get_string_claims((claims, userinfo), "email"), username]
    verified = {email.lower() for email in emails}
    hints = [
        (
            f"The email address {_sanitize(email)} was ignored because the provider did not mark it as "
            "verified (email_verified). Verify it with the provider, or add the member with a username "
            "that does not contain @"
        )
        for email in dict.fromkeys(claimed)
        if "@" in email and email.lower() not in verified
    ]
    if with_groups and _has_group_overage(claims):
        hints.append(
            "The provider omitted your groups because you belong to too many (groups overage claim; Entra "
            "ID's limit is 200). Configure the provider to send only the groups assigned to the application"
        )
    return OIDCUser(
        str(claims["sub"]), names, _parse_groups(claims if GROUPS_CLAIM in claims else userinfo), hints
    )


def _get_string_claims(documents: Sequence[Mapping[str, Any]], claim: str) -> Sequence[str]:
    """Return the values of a claim that are nonempty strings."""
    return [value for document in documents if isinstance(value := document.get(claim), str) and value]


def _get_verified_emails(claims: Mapping[str, Any]) -> Sequence[str]:
    """Return the email addresses that the provider vouches for."""
    emails: list[str] = []
    # Cognito sends a string. Entra ID has no email_verified, but the optional claim xms_edov.
    if any(claims.get(flag) is True or claims.get(flag) == "true" for flag in ("email_verified", "xms_edov")):
        emails += _get_string_claims((claims,), "email")
    # In Entra ID, administrators assign user names from verified domains. Guests have another `idp`.
    tenant, issuer = claims.get("tid", _PERSONAL_TENANT), str(claims.get("iss"))
    if (
        tenant != _PERSONAL_TENANT
        and issuer.endswith(f"/{tenant}/v2.0")
        and claims.get("idp", issuer) == issuer
    ):
        emails += _get_string_claims((claims,), "preferred_username")
    return [email for email in dict.fromkeys(emails) if "@" in email]


def _has_group_overage(claims: Mapping[str, Any]) -> bool:
    """Return True if the token references the groups instead of listing them."""
    references = claims.get("_claim_names")
    return (isinstance(references, dict) and GROUPS_CLAIM in references) or "hasgroups" in claims


def _parse_groups(claims: Mapping[str, Any]) -> frozenset[str]:
    """Return the group names from the groups claim, or an empty set if it is malformed."""
    claim = claims.get(GROUPS_CLAIM)
    # Some providers send a single group as a string.
    groups = [claim] if isinstance(claim, str) else claim
    if not isinstance(groups, list) or not all(isinstance(group, str) for group in groups):
        return frozenset()
    return frozenset(groups)


def resolve_oidc_user(teams: Teams, provider: OidcSettings, oidc_user: OIDCUser) -> str:
    """Map an OIDC identity to a cluster user name. Raises Forbidden if there is no match.

    The first login matches a team member by name or email address. Later logins match by subject, because
    names can be reassigned. For the same reason, a user who already has credentials must log in with them and
    link the accounts.

    A user who belongs to a team only through a group is assigned an unused name.
    """
    accounts = teams.accounts
    for identity in accounts.identities:
        if (identity.issuer, identity.subject) == (provider.issuer, oidc_user.subject):
            return identity.user
    user = next(filter(None, (_find_member(teams, name) for name in oidc_user.names)), "")
    if not user and any(teams.get_team(GROUP_PREFIX + group) for group in oidc_user.groups):
        user = _find_available_name(teams, oidc_user.names)
    if not user:
        raise no_team_error(provider, oidc_user)
    credentials: Sequence[Password | Passkey | Identity] = (
        *accounts.passwords,
        *accounts.passkeys,
        *accounts.identities,
    )
    if any(credential.user == user for credential in credentials):
        raise Forbidden(
            f"cannot sign in with {provider.name}: user {user} has a different sign-in method. Sign in with "
            f"that method, then link {provider.name} on your account page",
            code="sso_account_not_linked",
            user=user,
        )
    return user


def no_team_error(provider: OidcSettings, oidc_user: OIDCUser) -> Forbidden:
    """Return the error for a user who belongs to no team."""
    display_name = " and ".join(oidc_user.names) or "a user with no username or verified email address"
    summary = (
        f"{provider.name} authenticated you as {_sanitize(display_name)}, but you are not a member of any "
        "team. Ask an administrator to add you with `shoal team add TEAM NAME`"
    )
    return Forbidden(". ".join((summary, *oidc_user.hints)), code="not_a_team_member")


def _find_available_name(teams: Teams, names: Sequence[str]) -> str:
    """Return the first valid, unused user name, or an empty string."""
    # Include former team members, who may still hold a token or certificate.
    taken = {user.casefold() for user in teams.users}
    return next((name for name in names if is_valid_user_name(name) and name.casefold() not in taken), "")


def _find_member(teams: Teams, name: str) -> str:
    """Return the team member matching `name`, ignoring case. Empty if not found or ambiguous."""
    # Some non-ASCII characters, such as the Kelvin sign, lowercase to ASCII.
    if is_group(name) or not name.isascii():
        return ""
    matches = {member for team in teams.teams for member in team.members if member.lower() == name.lower()}
    if name in matches:
        return name
    return matches.pop() if len(matches) == 1 else ""
