"""People sign in by their company's accounts, with a real identity provider."""

from pathlib import Path

import pytest

from manager.access.accounts.groups import expire_group_memberships
from manager.access.teams.scope import get_teams
from shoal_common.api.access.oidc_settings import OIDC_PROVIDER_LABEL
from shoal_common.api.access.teams import TeamRole
from shoal_common.api.objects import Secret
from shoal_common.api.specs import SECOND, Labels, SecretSpec
from testkit.console.sign_in_rig import CONSOLE_NAME, SignInRig, sign_in_rig
from testkit.servers.identity_provider import CLIENT, PASSWORD, IdentityProvider, identity_provider

BACK = f"https://{CONSOLE_NAME}/enter/company/back"
SIGN_IN = "/shoal/sign-in/provider"
KEY = Secret(id="key", spec=SecretSpec(name="id-key", data=PASSWORD.encode()))


def setting(company: IdentityProvider) -> Labels:
    return {OIDC_PROVIDER_LABEL: f"issuer={company.issuer},client={CLIENT},secret=id-key,name=Company"}


async def visit(rig: SignInRig, company: IdentityProvider, name: str, token: str = "") -> tuple[int, str]:
    """Return the status, and who has signed in or why that failed."""
    begun = (await rig.ask("POST", f"{SIGN_IN}/begin")).body
    query = company.sign_in(begun["URL"], name)
    body = {"Attempt": begun["Attempt"], "Query": query, "Browser": "Firefox"}
    stolen = {**body, "Attempt": {**begun["Attempt"], "State": "another"}}
    assert (await rig.ask("POST", SIGN_IN, stolen)).code == "sso_state_mismatch"
    answer = await rig.ask("POST", SIGN_IN, body, token=token)
    assert (await rig.ask("POST", SIGN_IN, body, token=token)).status == 401, "the code is used up"
    return answer.status, answer.body["Person"] if answer.status == 200 else answer.message


@pytest.mark.parametrize("in_token", [pytest.param(True, marks=pytest.mark.soak), False])
async def test_a_member_signs_in_and_keeps_the_account(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_token: bool
) -> None:
    with identity_provider(tmp_path / "id", BACK, in_token=in_token) as company:
        monkeypatch.setenv("SSL_CERT_FILE", str(company.root))
        members = ("ann", "bob@example.org", "cid@example.com", "o'hara+ops@example.org")
        people = dict.fromkeys(members, TeamRole.VIEW)
        async with sign_in_rig(tmp_path, KEY, settings=setting(company), passwords=("ann",), **people) as rig:
            assert (await rig.ask("GET", "/shoal/sign-in")).body["Provider"] == {"Name": "Company"}
            status, reason = await visit(rig, company, "unverified:bob")
            assert (status, "email_verified" in reason) == (403, True)
            assert await visit(rig, company, "bob") == (200, "bob@example.org")
            assert await visit(rig, company, "bob") == (200, "bob@example.org")
            assert (await visit(rig, company, "2:bob"))[0] == 403, "another person there, who got the name"
            assert (await visit(rig, company, "cid@example.com"))[0] == 403, "the verified address differs"
            assert await visit(rig, company, "o'hara+ops") == (200, "o'hara+ops@example.org")
            # Ann has a password here, and connects both accounts.
            status, reason = await visit(rig, company, "ann")
            assert (status, "link Company" in reason) == (403, True)
            token = (await rig.sign_in("ann")).body["Token"]
            assert await visit(rig, company, "annie", token) == (200, "ann")
            assert await visit(rig, company, "annie") == (200, "ann")


async def test_groups_of_the_company_lead_to_teams(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with identity_provider(tmp_path / "id", BACK) as company:
        monkeypatch.setenv("SSL_CERT_FILE", str(company.root))
        async with sign_in_rig(
            tmp_path,
            KEY,
            settings=setting(company),
            passwords=("eve",),
            ann=TeamRole.VIEW,
            eve=TeamRole.ADMIN,
        ) as rig:

            def role(person: str) -> str:
                return rig.teams.get_roles(person).get("shop", "")

            company.set_groups(ann=["/dev"], bob=["/dev", "ops"], cid=["ops"])
            assert (await visit(rig, company, "bob"))[0] == 403, "no team has this group"
            eve = (await rig.sign_in("eve")).body["Token"]
            group = "/shoal/teams/shop/members/group%3A%2Fdev"
            assert (await rig.ask("PUT", f"{group}?role=deploy", token=eve)).status == 204
            assert await visit(rig, company, "bob") == (200, "bob@example.org")
            assert await visit(rig, company, "ann") == (200, "ann")
            assert (role("bob@example.org"), role("ann")) == ("deploy", "deploy")
            assert (await visit(rig, company, "cid"))[0] == 403

            # Each sign-in counts for 12 hours, for the session and for the groups.
            hour, start = 3600 * SECOND, rig.clock.wall()
            rig.clock.set_wall(start + 11 * hour)
            assert await visit(rig, company, "ann") == (200, "ann")
            (change,) = expire_group_memberships(rig.swarm.local_snapshot(), start + 12 * hour)
            teams = get_teams(change.object)
            assert (teams.get_roles("bob@example.org"), teams.get_roles("ann")) == ({}, {"shop": "deploy"})
            assert [one.user for one in teams.sessions if one.is_valid(start + 12 * hour)] == ["eve", "ann"]

            # Anything but a list of names gives nothing, and takes away what came from groups.
            company.set_groups(ann={"/dev": True}, bob=["ops"])
            assert await visit(rig, company, "ann") == (200, "ann")
            assert role("ann") == "view", "as an administrator has decided"
            assert (await visit(rig, company, "bob"))[0] == 403
            assert role("bob@example.org") == ""
            company.set_groups(bob="/dev")
            assert await visit(rig, company, "bob") == (200, "bob@example.org")
            assert (await rig.ask("DELETE", group, token=eve)).status == 204
            assert role("bob@example.org") == ""
