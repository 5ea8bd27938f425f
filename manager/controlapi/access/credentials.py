"""Admission of user credentials: tokens, certificates, sessions and login methods. Pure.

All credentials are stored in the `Teams` value; see the `teams` module.
"""

from collections.abc import Callable, Sequence
from operator import attrgetter

from msgspec.structs import replace

from manager.access.accounts.rate_limit import normalize_client_address
from shoal_common.api.access.accounts import Account, Accounts, Identity, Invitation, Passkey
from shoal_common.api.access.teams import (
    MAX_USER_CERT_LIFETIME,
    PutPassword,
    Teams,
    Token,
    UserCertificate,
    is_group,
)
from shoal_common.api.errors import Conflict, FailedPrecondition, InvalidArgument, NotFound
from shoal_common.text.suggestion import Suggestion

MAX_TOKENS, MAX_CERTIFICATES, MAX_PASSKEYS = 2_000, 2_000, 2_000
MAX_SESSIONS, MAX_SESSIONS_PER_USER = 2_000, 20
"""At the limit, the session closest to expiry is evicted, so logins never fail."""
MAX_LOGIN_ADDRESSES = 10


def _check_member(teams: Teams, user: str) -> None:
    if is_group(user):
        raise InvalidArgument(
            f"{user} is a group: credentials can be issued only to individual users",
            code="group_not_allowed",
            name=user,
        )
    if not any(user in team.members for team in teams.teams):
        raise NotFound(teams.no_team_hint(user), kind="user", name=user)


# -- tokens and sessions -------------------------------------------------------------------------------------
def add_token(teams: Teams, token: Token) -> Teams:
    """Add an API token or a browser session."""
    _check_member(teams, token.user)
    # A retried command replaces its own token.
    others = [other for other in teams.tokens if other.id != token.id]
    if token.session is not None:
        accounts = _record_login_address(teams.accounts, token.user, token.session.address)
        tokens = (*_evict_sessions(others, token.user, token.created_at), token)
        return replace(teams, tokens=tokens, accounts=accounts)
    if sum(other.session is None for other in others) >= MAX_TOKENS:
        raise FailedPrecondition(
            f"the cluster has reached the limit of {MAX_TOKENS} tokens. Remove users who no longer need "
            "access",
            code="limit_exceeded",
            field="Tokens",
            limit=MAX_TOKENS,
        )
    return replace(teams, tokens=(*others, token))


def _evict_sessions(tokens: Sequence[Token], user: str, now: int) -> Sequence[Token]:
    """Drop expired sessions, and evict others as needed to fit one more session for the user."""
    remaining = [token for token in tokens if token.session is None or token.is_valid(now)]
    sessions = sorted((token for token in remaining if token.session is not None), key=attrgetter("ends_at"))
    user_session_ids = [token.id for token in sessions if token.user == user]
    evicted_ids = {*user_session_ids[: max(0, len(user_session_ids) + 1 - MAX_SESSIONS_PER_USER)]}
    # Evicting one of the user's own sessions also satisfies the global limit.
    if not evicted_ids and len(sessions) >= MAX_SESSIONS:
        evicted_ids.add(sessions[0].id)
    return [token for token in remaining if token.id not in evicted_ids]


def _record_login_address(accounts: Accounts, user: str, address: str) -> Accounts:
    """Record a login address, so that failed attempts by others cannot lock the user out from it."""
    password = accounts.find_password(user)
    if password is None or not address:
        return accounts
    current = normalize_client_address(address)
    login_addresses = (
        *(login_address for login_address in password.places if login_address != current),
        current,
    )[-MAX_LOGIN_ADDRESSES:]
    others = _exclude_user(accounts.passwords, user)
    return replace(accounts, passwords=(*others, replace(password, places=login_addresses)))


def touch_sessions(teams: Teams, session_ids: Sequence[str], timestamp: int) -> Teams:
    """Update the last-used time of sessions. Expired and revoked sessions are not revived."""
    tokens = []
    for token in teams.tokens:
        session = token.session
        # Several managers report usage, and the latest timestamp wins.
        if (
            session is not None
            and token.id in session_ids
            and token.is_valid(timestamp)
            and session.used_at < timestamp
        ):
            tokens.append(replace(token, session=replace(session, used_at=timestamp)))
        else:
            tokens.append(token)
    return replace(teams, tokens=tuple(tokens))


# -- login methods -------------------------------------------------------------------------------------------
def add_invitation(teams: Teams, invitation: Invitation) -> Teams:
    """Add an invitation to set a password, replacing the user's previous invitation."""
    _check_member(teams, invitation.user)
    accounts, now = teams.accounts, invitation.created_at
    others = [
        other for other in accounts.invitations if other.user != invitation.user and other.expires_at > now
    ]
    return replace(teams, accounts=replace(accounts, invitations=(*others, invitation)))


def set_password(teams: Teams, change: PutPassword) -> Teams:
    """Set a user's password and revoke all their sessions, since the old password may be compromised."""
    password, accounts = change.password, teams.accounts
    user = password.user
    _check_member(teams, user)
    if change.invitation:
        _check_invitation(accounts, change.invitation, user, password.created_at)
    accounts = replace(
        accounts,
        passwords=(*_exclude_user(accounts.passwords, user), password),
        # A pending invitation would let its holder overwrite this password.
        invitations=_exclude_user(accounts.invitations, user),
    )
    tokens = tuple(token for token in teams.tokens if token.session is None or token.user != user)
    after = replace(teams, accounts=accounts, tokens=tokens)
    return after if change.token is None else add_token(after, change.token)


def _check_invitation(accounts: Accounts, invitation_id: str, user: str, now: int) -> None:
    for invitation in accounts.invitations:
        if invitation.id == invitation_id and invitation.user == user and invitation.expires_at > now:
            return
    raise NotFound(
        "this invitation has expired or has already been used. Ask an administrator for a new one",
        code="invalid_invitation",
    )


def add_passkey(teams: Teams, passkey: Passkey) -> Teams:
    """Add a passkey, replacing any with the same ID."""
    _check_member(teams, passkey.user)
    others = [other for other in teams.accounts.passkeys if other.id != passkey.id]
    if len(others) >= MAX_PASSKEYS:
        raise FailedPrecondition(
            f"the cluster has reached the limit of {MAX_PASSKEYS} passkeys. Remove users who no longer need "
            "access",
            code="limit_exceeded",
            field="Passkeys",
            limit=MAX_PASSKEYS,
        )
    if any(other.credential == passkey.credential for other in others):
        raise Conflict("this passkey is already registered", code="already_exists", kind="passkey")
    return replace(teams, accounts=replace(teams.accounts, passkeys=(*others, passkey)))


def link_identity(teams: Teams, identity: Identity) -> Teams:
    """Link a user to an identity provider account. The mapping is one-to-one.

    Team membership is not required, because it may come from a group, which only applies to linked users.
    """
    others = _exclude_user(teams.accounts.identities, identity.user)
    for other in others:
        if (other.issuer, other.subject) == (identity.issuer, identity.subject):
            raise Conflict(
                f"this account is already linked to user {other.user}",
                code="sso_account_in_use",
                user=other.user,
            )
    return replace(teams, accounts=replace(teams.accounts, identities=(*others, identity)))


def _exclude_user[AccountT: Account](accounts: Sequence[AccountT], user: str) -> tuple[AccountT, ...]:
    return tuple(account for account in accounts if account.user != user)


# -- certificates --------------------------------------------------------------------------------------------
def add_certificate(teams: Teams, certificate: UserCertificate, *, revoke_previous: bool) -> Teams:
    """Record an issued certificate and prune expired ones.

    With `revoke_previous`, the user's other certificates are revoked by issue time, because some may have
    been issued before certificates were recorded.
    """
    user, now = certificate.user, certificate.created_at
    _check_member(teams, user)
    retained = [other for other in teams.issued if other.expires_at > now]
    if revoke_previous:
        retained = [other for other in retained if other.user != user]
    if len(retained) >= MAX_CERTIFICATES:
        raise FailedPrecondition(
            f"the cluster has reached the limit of {MAX_CERTIFICATES} certificates. Remove users who no "
            "longer need access",
            code="limit_exceeded",
            field="Certificates",
            limit=MAX_CERTIFICATES,
        )
    revoked = {**teams.revoked, user: now} if revoke_previous else teams.revoked
    return replace(teams, issued=(*retained, certificate), revoked=revoked)


# -- revocation ----------------------------------------------------------------------------------------------
def revoke_credential(teams: Teams, credential_id: str, timestamp: int) -> Teams:
    """Revoke a credential and the sessions created with it.

    A revoked certificate stays listed until it expires, because its holder can still present it.
    """
    if not any(credential.id == credential_id for credential in teams.credentials):
        raise NotFound(
            f"credential {credential_id} not found. List credentials with `{Suggestion('user credentials')}`",
            kind="credential",
            name=credential_id,
        )
    return replace(
        teams,
        tokens=tuple(
            token
            for token in teams.tokens
            if credential_id not in (token.id, _get_login_credential_id(token))
        ),
        accounts=_filter_accounts(teams.accounts, lambda account: account.id != credential_id),
        issued=tuple(
            replace(certificate, revoked_at=timestamp) if certificate.id == credential_id else certificate
            for certificate in teams.issued
        ),
    )


def _get_login_credential_id(token: Token) -> str:
    """Return the ID of the credential used to create a session, or "" for other tokens."""
    return "" if token.session is None else token.session.by


def revoke_user_credentials(teams: Teams, user: str, timestamp: int) -> Teams:
    """Remove all of a user's credentials and revoke every certificate issued to them so far.

    This includes users with no team, whose credentials would become valid again on joining one. The
    revocation is retained until all affected certificates have expired.
    """
    active_revocations = {
        name: revoked_at
        for name, revoked_at in teams.revoked.items()
        if timestamp - revoked_at <= MAX_USER_CERT_LIFETIME
    }
    return replace(
        teams,
        tokens=tuple(token for token in teams.tokens if token.user != user),
        issued=tuple(certificate for certificate in teams.issued if certificate.user != user),
        revoked={**active_revocations, user: timestamp},
        accounts=_filter_accounts(teams.accounts, lambda account: account.user != user),
    )


def _filter_accounts(accounts: Accounts, predicate: Callable[[Account], bool]) -> Accounts:
    return Accounts(
        passwords=tuple(filter(predicate, accounts.passwords)),
        passkeys=tuple(filter(predicate, accounts.passkeys)),
        identities=tuple(filter(predicate, accounts.identities)),
        invitations=tuple(filter(predicate, accounts.invitations)),
    )
