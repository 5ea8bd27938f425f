"""Console sign-in credentials: passwords, passkeys and OIDC identities.

Credentials are stored with the teams in the cluster object. A user has at most one password, and any number
of the other kinds. Like tokens and certificates, each has an ID so that it can be listed and revoked
individually.

Signing in issues a token, which the browser stores as a cookie. `Session` holds the fields that distinguish
it from an API token.
"""

import msgspec

from shoal_common.api.specs import SECOND
from shoal_common.api.values import Value

DAY = 24 * 3600 * SECOND
SESSION_IDLE_TIMEOUT = 7 * DAY
"""Idle time after which a session expires, in nanoseconds."""
MAX_SESSION_LIFETIME = 30 * DAY
"""Absolute session lifetime, in nanoseconds."""
SSO_LIFETIME = 12 * 3600 * SECOND
"""How long the provider's word counts: for a session, and for the user's groups."""


class Password(Value, frozen=True, kw_only=True):
    id: str
    user: str = msgspec.field(name="Person")
    hash: str
    """Hash with salt and cost, in the format of `manager.access.accounts.passwords`."""
    created_at: int = msgspec.field(default=0, name="MadeAt")
    places: tuple[str, ...] = ()
    """IPv4 addresses or IPv6 networks of recent sign-ins, newest last."""

    # Keep the hash and addresses out of logs.
    def __repr__(self) -> str:
        return f"Password({self.user})"


class Passkey(Value, frozen=True, kw_only=True):
    """WebAuthn credential from a user's device or password manager, scoped to this cluster's console."""

    id: str
    user: str = msgspec.field(name="Person")
    credential: bytes
    """Credential ID assigned by the authenticator."""
    public_key: bytes
    """COSE-encoded public key."""
    name: str = ""
    """Display name, such as `Firefox on Linux`."""
    created_at: int = msgspec.field(default=0, name="MadeAt")


class Identity(Value, frozen=True, kw_only=True):
    """Link between a user and an account at the OIDC provider."""

    id: str
    user: str = msgspec.field(name="Person")
    issuer: str
    subject: str
    """The provider's stable user ID. Names and email addresses can be reassigned."""
    created_at: int = msgspec.field(default=0, name="MadeAt")
    """Renewed by each sign-in that confirms the user's groups."""


class Invitation(Value, frozen=True, kw_only=True):
    """Single-use invitation to set a password. Only the digest of its secret is stored."""

    id: str
    user: str = msgspec.field(name="Person")
    digest: str
    created_at: int = msgspec.field(default=0, name="MadeAt")
    expires_at: int = 0


Account = Password | Passkey | Identity | Invitation


class Accounts(Value, frozen=True, kw_only=True):
    """Credentials and invitations of all users."""

    passwords: tuple[Password, ...] = ()
    passkeys: tuple[Passkey, ...] = ()
    identities: tuple[Identity, ...] = ()
    invitations: tuple[Invitation, ...] = ()

    @property
    def all(self) -> tuple[Account, ...]:
        return (*self.passwords, *self.passkeys, *self.identities, *self.invitations)

    def find_password(self, user: str) -> Password | None:
        return next((password for password in self.passwords if password.user == user), None)


class Session(Value, frozen=True, kw_only=True):
    """Browser session of a signed-in user."""

    by: str = ""
    """ID of the password, passkey or identity used to sign in. Revoking it ends the session."""
    browser: str = ""
    """Browser description, such as `Firefox on Linux`."""
    address: str = ""
    used_at: int = 0
    """Time of last use, in nanoseconds. Persisted once a day, so it can lag by up to a day."""

    @property
    def idle_expires_at(self) -> int:
        """Time at which the session expires if it stays idle."""
        # The extra day compensates for the lag in `used_at`.
        return self.used_at + DAY + SESSION_IDLE_TIMEOUT
