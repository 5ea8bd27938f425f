"""The provider's word counts for the person that it is about, and only if the provider has signed it for us."""

import json
import time
from collections.abc import Mapping
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from msgspec.structs import replace

from manager.access.accounts.oidc import (
    OIDCClient,
    OIDCUser,
    parse_oidc_user,
    resolve_oidc_user,
    verify_id_token,
)
from shoal_common.aio.clock import SystemClock
from shoal_common.api.access.accounts import Accounts, Identity, Password
from shoal_common.api.access.oidc_settings import OIDC_PROVIDER_LABEL, OidcSettings, oidc_settings_from_labels
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.errors import Forbidden, Unavailable
from testkit.assertions import raises_code

ISSUER = "https://id.example.org"
COMPANY = OidcSettings(issuer=ISSUER, client="shoal", name="Company")
KEY, OTHER_KEY = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
RSA_KEY = rsa.generate_private_key(65537, 2048)


def shown(**keys: Any) -> Mapping[str, Any]:
    """Return the public keys as a provider shows them, by their IDs."""
    keyed = []
    for key_id, key in keys.items():
        algorithm = jwt.get_algorithm_by_name("RS256" if isinstance(key, rsa.RSAPublicKey) else "ES256")
        keyed.append({**json.loads(algorithm.to_jwk(key)), "kid": key_id, "use": "sig"})
    return {"keys": keyed}


KEYS = shown(a=KEY.public_key(), b=RSA_KEY.public_key())


def token(key: Any = KEY, algorithm: str = "ES256", kid: str | None = "a", **claims: Any) -> str:
    now = int(time.time())
    content = {"iss": ISSUER, "aud": "shoal", "sub": "7", "iat": now, "exp": now + 24 * 3600, **claims}
    kept = {name: value for name, value in content.items() if value is not None}
    return jwt.encode(
        kept,
        None if algorithm == "none" else jwt.Key.load(key, algorithm),
        algorithm,
        headers={"kid": kid} if kid else None,
    )


def test_a_token_tells_who_the_person_is() -> None:
    for said in (token(), token(RSA_KEY, "RS256", "b"), token(aud=["shoal", "other"], azp="shoal")):
        assert verify_id_token(said, KEYS, "shoal", ISSUER)["sub"] == "7"
    assert verify_id_token(token(kid=None), shown(x=KEY.public_key()), "shoal", ISSUER)["sub"] == "7"


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        (token(OTHER_KEY), "ignature"),
        (token(kid="c"), r"\bkey\b"),
        (token(kid=None), r"\bkey\b"),
        (token(aud="other"), "udience"),
        (token(aud=["shoal", "other"], azp="other"), r"\bclient\b"),
        (token(iss="https://evil.example.org"), "ssuer"),
        (token(exp=int(time.time()) - 120), "expired"),
        (token(sub=None), "sub"),
        (token("a shared password of the client, long enough", "HS256"), "alg"),
        (token("", "none"), "alg"),
        ("None", "segments"),
    ],
)
def test_other_tokens_are_refused(said: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        verify_id_token(said, KEYS, "shoal", ISSUER)


# -- who that is here ----------------------------------------------------------------------------------------
TEAMS = Teams(teams=(Team(name="shop", members={"Ann": TeamRole.VIEW, "bob@example.org": TeamRole.ADMIN}),))


def test_a_member_is_known_by_name_or_address_and_then_by_the_providers_id() -> None:
    assert resolve_oidc_user(TEAMS, COMPANY, OIDCUser("1", ["a@x.example", "ann"])) == "Ann"
    assert resolve_oidc_user(TEAMS, COMPANY, OIDCUser("2", ["Bob@example.org"])) == "bob@example.org"
    both = replace(TEAMS, teams=(*TEAMS.teams, Team(name="ops", members={"ann": TeamRole.VIEW})))
    assert resolve_oidc_user(both, COMPANY, OIDCUser("1", ["ann"])) == "ann"
    with raises_code(Forbidden, "not_a_team_member"):
        resolve_oidc_user(both, COMPANY, OIDCUser("1", ["ANN"]))
    known = Identity(id="i", user="Ann", issuer=ISSUER, subject="1")
    teams = replace(TEAMS, accounts=Accounts(identities=(known,)))
    assert resolve_oidc_user(teams, COMPANY, OIDCUser("1", ["married"])) == "Ann"
    with raises_code(Forbidden, "sso_account_not_linked", user="Ann"):
        resolve_oidc_user(teams, COMPANY, OIDCUser("3", ["ann"]))
    with raises_code(Forbidden, "sso_account_not_linked", user="Ann"):
        resolve_oidc_user(teams, replace(COMPANY, issuer="https://other.example.org"), OIDCUser("1", ["ann"]))


def test_a_name_at_the_provider_is_no_way_into_somebodys_account() -> None:
    teams = replace(TEAMS, accounts=Accounts(passwords=(Password(id="p", user="Ann", hash="x"),)))
    with raises_code(Forbidden, "sso_account_not_linked", user="Ann"):
        resolve_oidc_user(teams, COMPANY, OIDCUser("1", ["ann"]))
    for names in ([], ["eve", "eve@example.org"]):
        with raises_code(Forbidden, "not_a_team_member"):
            resolve_oidc_user(TEAMS, COMPANY, OIDCUser("1", names))


BOB = "bob@example.org"
ENTRA = {"iss": "https://login.microsoftonline.com/t1/v2.0", "tid": "t1"}


def sign_in(claims, userinfo=None, teams=TEAMS):
    return resolve_oidc_user(
        teams, COMPANY, parse_oidc_user({"sub": "1", **claims}, userinfo or {}, with_groups=True)
    )


@pytest.mark.parametrize(
    ("claims", "userinfo"),
    [
        ({"email": BOB, "email_verified": True}, {}),
        ({"email": BOB, "email_verified": "true"}, {}),
        ({"email": BOB, "preferred_username": BOB}, {"email": BOB, "email_verified": True}),
        ({**ENTRA, "preferred_username": BOB}, {}),
        ({**ENTRA, "idp": "live.com", "email": BOB, "xms_edov": True}, {}),
    ],
)
def test_a_verified_address_matches_a_member(claims, userinfo):
    assert sign_in(claims, userinfo) == BOB


@pytest.mark.parametrize(
    ("claims", "userinfo"),
    [
        ({"email": BOB, "email_verified": False, "preferred_username": "bob"}, {}),
        ({"email": BOB, "email_verified": "false"}, {}),
        ({"email": "eve@example.org", "email_verified": True, "preferred_username": BOB}, {}),
        ({"email": BOB}, {"email": "eve@example.org", "email_verified": True}),
        ({"email": BOB}, {"email_verified": True}),
        ({}, {"preferred_username": BOB}),
        ({**ENTRA, "preferred_username": "eve@example.org", "email": BOB}, {}),
        ({**ENTRA, "idp": "live.com", "preferred_username": BOB}, {}),
        ({"iss": ISSUER, "tid": "t1", "preferred_username": BOB}, {}),
    ],
)
def test_an_unverified_address_is_ignored_and_named_in_the_error(claims, userinfo):
    with raises_code(Forbidden, "not_a_team_member") as caught:
        sign_in(claims, userinfo)
    caught.match(r"bob@example\.org")


def test_a_group_member_is_not_named_by_an_unverified_address():
    teams = Teams(teams=(Team(name="group:dev"), Team(name="shop", members={"group:dev": TeamRole.VIEW})))
    claims = {"preferred_username": BOB, "groups": ["dev"]}
    with raises_code(Forbidden, "not_a_team_member") as caught:
        sign_in(claims, teams=teams)
    caught.match(r"bob@example\.org")
    address = "o'hara+ops@example.org"
    assert sign_in({**claims, "email": address, "email_verified": True}, teams=teams) == address


def test_a_lookalike_letter_does_not_match_a_member():
    teams = Teams(teams=(Team(name="shop", members={"kim": TeamRole.VIEW}),))
    with pytest.raises(Forbidden):
        sign_in({"preferred_username": "\N{KELVIN SIGN}im"}, teams=teams)


@pytest.mark.parametrize("overage", [{"_claim_names": {"groups": "src1"}}, {"hasgroups": True}])
def test_a_group_overage_is_named_as_the_cause(overage):
    with raises_code(Forbidden, "not_a_team_member") as caught:
        sign_in({**ENTRA, "preferred_username": "eve@example.org", **overage})
    caught.match("overage")


async def test_a_multi_tenant_issuer_asks_for_the_tenant_id():
    class MultiTenant(OIDCClient):
        async def _request_json(self, method, url):
            endpoints = dict.fromkeys(("authorization_endpoint", "token_endpoint", "jwks_uri"), url)
            return {"issuer": "https://login.microsoftonline.com/{tenantid}/v2.0", **endpoints}

    provider = replace(COMPANY, issuer="https://login.microsoftonline.com/organizations/v2.0")
    with raises_code(Unavailable, "sso_provider_error") as caught:
        await MultiTenant(SystemClock(), provider, client_secret="", redirect_uri="").start_login(lambda: "x")
    caught.match(r"issuer=https://\S+/TENANT_ID/v2.0")


# -- the setting ---------------------------------------------------------------------------------------------
def test_the_setting_names_the_provider() -> None:
    assert oidc_settings_from_labels({}) is None
    assert oidc_settings_from_labels(
        {OIDC_PROVIDER_LABEL: f"issuer={ISSUER}, client=shoal,secret=key"}
    ) == OidcSettings(issuer=ISSUER, client="shoal", secret="key", name="id.example.org")
    written = f"issuer={ISSUER}/realms/a,client=shoal,name=Our Company"
    assert oidc_settings_from_labels({OIDC_PROVIDER_LABEL: written}) == OidcSettings(
        issuer=f"{ISSUER}/realms/a", client="shoal", name="Our Company"
    )


@pytest.mark.parametrize(
    ("written", "reason"),
    [
        ("https://id.example.org", r"'https://id\.example\.org'.*issuer="),
        ("issuer=https://id.example.org", "missing required field client;"),
        ("issuer=http://id.example.org,client=a", r"https://.*`issuer`"),
        ("issuer=https://ann:pw@id.example.org,client=a", r"https://.*`issuer`"),
        ("issuer=https://id.example.org?a,client=a", r"https://.*`issuer`"),
        ("issuer=https://[,client=a", r"https://.*`issuer`"),
        ("issuer=https://id.example.org,client=a,client=b", r"client(?!=)"),
        (f"issuer=https://id.example.org,client=a,name={'a' * 41}", r"\b40\b"),
    ],
)
def test_what_is_no_provider_is_refused(written: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        oidc_settings_from_labels({OIDC_PROVIDER_LABEL: written})
