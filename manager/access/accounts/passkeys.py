"""Passkey (WebAuthn) registration and authentication.

Challenges are stateless, because a different manager may receive the response. Each one contains its expiry
time and an HMAC that only managers can compute.

User verification (biometrics or PIN) is required, so a passkey counts as two factors. Signature counters are
not checked, because phones and password managers do not maintain them.
"""

import hmac
import logging
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from typing import Any, cast

from fido2 import cbor
from fido2.cose import CoseKey
from fido2.server import Fido2Server, reject_cross_origin
from fido2.utils import websafe_encode
from fido2.webauthn import (
    Aaguid,
    AttestedCredentialData,
    AuthenticationResponse,
    CollectedClientData,
    PublicKeyCredentialDescriptor,
    PublicKeyCredentialRpEntity,
    PublicKeyCredentialType,
    PublicKeyCredentialUserEntity,
    RegistrationResponse,
    ResidentKeyRequirement,
    UserVerificationRequirement,
)

from shoal_common.api.access.accounts import Passkey
from shoal_common.api.errors import InvalidArgument, Unauthorized
from shoal_common.api.specs import SECOND

logging.getLogger("fido2").setLevel(logging.WARNING)  # fido2 logs every credential used
CHALLENGE_TTL = 5 * 60 * SECOND
"""Challenge lifetime in nanoseconds. Long enough for the user to find their phone."""
_LOGIN_PURPOSE, _REGISTER_PURPOSE = "sign in", "add to "
"""Purposes that a challenge is bound to. The user name is appended for registration."""
_UNKNOWN_PASSKEY_MESSAGE = "this passkey is not registered or has been removed. Use another sign-in method"


class _ChallengeError(ValueError):
    """A WebAuthn response refers to a challenge that has expired or was not issued for it."""

    def __init__(self, message: str, code: str) -> None:
        super().__init__(message)
        self.code = code


def _error_code(error: Exception) -> str:
    return error.code if isinstance(error, _ChallengeError) else "invalid_passkey"


class Passkeys:
    """WebAuthn relying party that issues challenges and verifies responses."""

    def __init__(
        self,
        host: str,
        secret: str,
        generate_secret: Callable[[], str],
        used_challenges: MutableMapping[bytes, int],
    ) -> None:
        """`host` is the console hostname, used as the relying party ID.

        `secret` signs challenges and must be known only to managers. `used_challenges` maps each challenge
        already used to log in on this manager to its expiry time.
        """
        self._host, self._secret, self._generate_secret = host, secret.encode(), generate_secret
        self._used_challenges = used_challenges

    # -- registration ----------------------------------------------------------------------------------------
    def start_registration(self, user: str, existing: Sequence[Passkey], now: int) -> Mapping[str, Any]:
        """Return `PublicKeyCredentialCreationOptions` as JSON."""

        # Authenticators store one key per user handle and hostname. Use an opaque handle.
        user_id = hmac.digest(self._host.encode(), user.encode(), "sha256")
        kind = PublicKeyCredentialType.PUBLIC_KEY
        options, _ = self._create_server().register_begin(
            PublicKeyCredentialUserEntity(id=user_id, name=user, display_name=user),
            # Prevent registering the same authenticator twice.
            credentials=[PublicKeyCredentialDescriptor(type=kind, id=key.credential) for key in existing],
            resident_key_requirement=ResidentKeyRequirement.REQUIRED,
            user_verification=UserVerificationRequirement.REQUIRED,
            challenge=self._create_challenge(_REGISTER_PURPOSE + user, now),
        )
        return dict(options.public_key)

    def finish_registration(self, user: str, payload: Mapping[str, Any], now: int) -> Passkey:
        """Verify a registration response and return the passkey, without an ID or name.

        Raises InvalidArgument if the response is invalid.
        """

        try:
            response = RegistrationResponse.from_dict(payload)
            state = self._verify_challenge(response.response.client_data, _REGISTER_PURPOSE + user, now)
            authenticator_data = self._create_server().register_complete(state, response)
        except (ValueError, TypeError, KeyError) as error:
            raise InvalidArgument(f"cannot register the passkey: {error}", code=_error_code(error)) from error
        credential = authenticator_data.credential_data
        if credential is None:
            raise InvalidArgument(
                "cannot register the passkey: the response contains no public key", code="invalid_passkey"
            )
        return Passkey(
            id="",
            user=user,
            credential=credential.credential_id,
            public_key=cbor.encode(credential.public_key),
            created_at=now,
        )

    # -- authentication --------------------------------------------------------------------------------------
    def start_authentication(self, now: int) -> Mapping[str, Any]:
        """Return `PublicKeyCredentialRequestOptions` as JSON."""

        options, _ = self._create_server().authenticate_begin(
            user_verification=UserVerificationRequirement.REQUIRED,
            challenge=self._create_challenge(_LOGIN_PURPOSE, now),
        )
        return dict(options.public_key)

    def finish_authentication(
        self, passkeys: Sequence[Passkey], payload: Mapping[str, Any], now: int
    ) -> Passkey:
        """Verify an assertion and return the passkey that signed it. Raises Unauthorized on failure."""

        try:
            response = AuthenticationResponse.from_dict(payload)
            state = self._verify_challenge(response.response.client_data, _LOGIN_PURPOSE, now)
            passkey = next((key for key in passkeys if key.credential == response.raw_id), None)
            if passkey is None:
                raise Unauthorized(_UNKNOWN_PASSKEY_MESSAGE, code="unknown_passkey")
            key = CoseKey.parse(cast("Mapping[int, Any]", cbor.decode(passkey.public_key)))
            credential = AttestedCredentialData.create(Aaguid.NONE, passkey.credential, key)
            self._create_server().authenticate_complete(state, [credential], response)
        except (ValueError, TypeError, KeyError) as error:
            raise Unauthorized(f"passkey authentication failed: {error}", code=_error_code(error)) from error
        challenge = response.response.client_data.challenge
        # Check for replay last, so that an invalid response cannot consume another user's challenge.
        if challenge in self._used_challenges:
            raise Unauthorized(
                "the passkey response has already been used. Sign in again", code="passkey_replayed"
            )
        # Expired challenges can no longer be replayed.
        for expired in [
            expired for expired, expires_at in self._used_challenges.items() if expires_at <= now
        ]:
            del self._used_challenges[expired]
        self._used_challenges[challenge] = _parse_expiry(challenge)
        return passkey

    # -- helpers ---------------------------------------------------------------------------------------------
    def _create_server(self) -> Fido2Server:
        return Fido2Server(
            PublicKeyCredentialRpEntity(id=self._host, name=self._host),
            # The default check also accepts subdomains, which may host applications.
            verify_origin=lambda origin: origin == f"https://{self._host}",
            verify_top_origin=reject_cross_origin,
        )

    def _create_challenge(self, purpose: str, now: int) -> bytes:
        body = (now + CHALLENGE_TTL).to_bytes(8, "big") + self._generate_secret().encode()
        return body + self._sign(purpose, body)

    def _sign(self, purpose: str, body: bytes) -> bytes:
        return hmac.digest(self._secret, purpose.encode() + b"\0" + body, "sha256")

    def _verify_challenge(
        self, client_data: CollectedClientData, purpose: str, now: int
    ) -> Mapping[str, Any]:
        """Verify the challenge and return the state that fido2 expects. Raises _ChallengeError."""

        body, signature = client_data.challenge[:-32], client_data.challenge[-32:]
        if not hmac.compare_digest(signature, self._sign(purpose, body)):
            raise _ChallengeError("challenge mismatch", "passkey_challenge_mismatch")
        if _parse_expiry(body) <= now:
            raise _ChallengeError("the challenge has expired. Try again", "passkey_challenge_expired")
        return {"challenge": websafe_encode(client_data.challenge), "user_verification": "required"}


def _parse_expiry(challenge: bytes) -> int:
    """Return a challenge's expiry time in nanoseconds."""
    return int.from_bytes(challenge[:8], "big")
