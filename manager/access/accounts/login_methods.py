"""Setup of the passwordless login methods (OIDC and passkeys) from the cluster settings."""

from collections.abc import Callable, MutableMapping
from importlib.util import find_spec

from manager.access.accounts.groups import has_groups
from manager.access.accounts.oidc import OIDCClient
from manager.access.teams.scope import get_teams
from manager.secrets.secret_consumers import get_usable_secret_data, parse_token
from manager.store.snapshot import Snapshot
from manager.web.routes import get_console_hostname
from shoal_common.aio.clock import Clock
from shoal_common.aio.lazy_import import load_modules
from shoal_common.api.access.oidc_settings import OidcSettings, oidc_settings_from_labels
from shoal_common.api.errors import FailedPrecondition, NotFound
lazy from manager.access.accounts.passkeys import Passkeys

OIDC_CALLBACK_PATH = "/enter/company/back"
"""Path of the OIDC redirect URI on the console."""


def get_oidc_provider(snapshot: Snapshot) -> OidcSettings | None:
    """Return the configured OIDC provider, or None."""
    # The redirect URI requires a console hostname.
    try:
        return oidc_settings_from_labels(snapshot.settings) if get_console_hostname(snapshot) else None
    except ValueError:
        return None  # settings written by another version may be invalid in this one


def create_oidc_client(snapshot: Snapshot, clock: Clock) -> OIDCClient:
    """Return a client for the configured OIDC provider. Raises NotFound if there is none."""
    provider = get_oidc_provider(snapshot)
    if provider is None:
        raise NotFound(
            "SSO is not configured. Enable it with `shoal swarm update --oidc-provider ...`",
            code="sso_not_configured",
        )
    client_secret = ""
    if provider.secret:
        data = get_usable_secret_data(snapshot, provider.secret, parse_token)
        if data is None:
            raise FailedPrecondition(
                f"cannot sign in with {provider.name}: secret {provider.secret} does not exist",
                code="sso_secret_missing",
                secret=provider.secret,
            )
        client_secret = parse_token(data)
    return OIDCClient(
        clock,
        provider,
        client_secret=client_secret,
        redirect_uri=f"https://{get_console_hostname(snapshot)}{OIDC_CALLBACK_PATH}",
        with_groups=has_groups(get_teams(snapshot.cluster)),
    )


def has_passkey_support() -> bool:
    """Return True if the optional fido2 library is installed. Distributions may omit it."""
    return find_spec("fido2") is not None


async def load_passkeys(
    snapshot: Snapshot, generate_secret: Callable[[], str], used_challenges: MutableMapping[bytes, int]
) -> Passkeys:
    """Return the WebAuthn relying party. Raises NotFound if the console has no hostname.

    See `Passkeys` for `used_challenges`.
    """
    if not has_passkey_support():
        raise FailedPrecondition(
            "passkeys are not supported on this manager: the fido2 Python package is not installed. Use "
            "another sign-in method",
            code="passkeys_unsupported",
        )
    host = get_console_hostname(snapshot)
    # Safe as a signing key: anyone with this token can join a manager and read all secrets anyway.
    secret = "" if snapshot.cluster is None else snapshot.cluster.join_tokens.manager
    if not host or not secret:
        raise NotFound(
            "passkeys require a console hostname. Set one with `shoal swarm update --console NAME`",
            code="console_not_configured",
        )
    await load_modules("manager.access.accounts.passkeys")  # fido2 takes 3 MB and is slow to import
    return Passkeys(host, secret, generate_secret, used_challenges)
