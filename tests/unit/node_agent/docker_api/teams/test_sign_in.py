"""People sign in to the console by name, and are out again when their session or password ends."""

from pathlib import Path

import pytest

from node_agent.docker_api.teams.reauthentication import REAUTH_WINDOW
from node_agent.docker_api.teams.sessions import ACTIVITY_FLUSH_INTERVAL
from node_agent.docker_api.teams.sign_in import _SignInBody
from shoal_common.api.access.accounts import DAY, MAX_SESSION_LIFETIME, Session
from shoal_common.api.access.teams import PutToken, RevokeCredential, TeamRole, Token, hash_token
from shoal_common.api.commands import ChangeTeams
from testkit.console.sign_in_rig import PASSWORD, sign_in_rig

SESSION, SESSIONS = "/shoal/session", "/shoal/sessions"
WHOAMI = "/shoal/whoami"


async def test_a_session_has_the_rights_of_its_person_until_it_is_signed_out(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.DEPLOY, eve=TeamRole.ADMIN) as rig:
        # A phone begins a name with a capital letter.
        begun = await rig.sign_in("Ann ", address="10.0.0.9")
        assert (begun.status, begun.body["Person"]) == (200, "ann")
        token = begun.body["Token"]
        assert (await rig.ask("GET", WHOAMI, token=token)).body["Proof"]["Kind"] == "session"
        assert (await rig.ask("GET", "/shoal/users", token=token)).status == 403
        (shown,) = (await rig.ask("GET", SESSIONS, token=token)).body
        assert (shown["Browser"], shown["Address"], shown["Present"]) == ("Firefox", "10.0.0.9", True)

        other = (await rig.sign_in("eve")).body["Token"]
        assert (await rig.ask("GET", "/shoal/users", token=other)).status == 200
        assert (await rig.ask("DELETE", f"{SESSIONS}/{shown['ID']}", token=other)).status == 404
        assert (await rig.ask("DELETE", SESSION, token=token)).status == 204
        assert (await rig.ask("GET", WHOAMI, token=token)).status == 401
        assert (await rig.ask("GET", WHOAMI, token=other)).status == 200


async def test_nobody_gets_in_as_the_user_of_the_console_s_server(tmp_path: Path) -> None:
    """The kernel says that root asks, and root may be in a team."""
    async with sign_in_rig(tmp_path, root=TeamRole.ADMIN) as rig:
        for path in (WHOAMI, "/shoal/users", SESSIONS):
            assert (await rig.ask("GET", path)).status == 401


async def test_a_stranger_does_not_learn_who_exists(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.VIEW) as rig:
        wrong, unknown = await rig.sign_in("ann", "no"), await rig.sign_in("bob", "no")
        assert wrong == unknown
        assert wrong.status == 401


async def test_a_stranger_who_guesses_does_not_keep_a_person_out(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.VIEW) as rig:
        answers = [await rig.sign_in("ann", "no", address="10.0.0.66") for _ in range(6)]
        assert [answer.status for answer in answers] == [401] * 5 + [429]
        assert (answers[-1].body["code"], answers[-1].body["details"]) == (
            "too_many_attempts",
            {"retry_after": 30},
        )
        assert (await rig.sign_in("ann", address="10.0.0.9")).status == 200


async def test_an_attack_from_many_addresses_does_not_keep_a_person_out_at_home(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.VIEW) as rig:
        home = "2001:db8::1"
        token = (await rig.sign_in("ann", address="2001:db8::2")).body["Token"]
        assert (await rig.ask("DELETE", SESSION, token=token)).status == 204
        answers = [await rig.sign_in("ann", "no", address=f"10.1.0.{number}") for number in range(21)]
        assert answers[-1].status == (await rig.sign_in("ann", address="10.2.0.1")).status == 429
        assert (await rig.sign_in("ann", address=home)).status == 200


async def test_the_record_has_who_signed_in_and_one_line_an_hour_of_an_attack(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.VIEW) as rig:
        await rig.sign_in("ann", address="10.0.0.9")
        for _ in range(3):
            for name in ("Ann", "secret typed as a name"):
                await rig.sign_in(name, "no", address="10.0.0.66")
            await rig.clock.advance(20 * 60)
        shown = [(deed.actor, deed.action) for deed in rig.swarm.local_snapshot().audit_log.values()]
        assert sorted(shown) == [
            ("10.0.0.66", "failed sign-ins: 1 for unknown users, 1 for ann"),
            ("ann from 10.0.0.9", "sign in as ann from Firefox"),
        ]
        await rig.clock.advance(3600)
        assert len(rig.swarm.local_snapshot().audit_log) == 3


async def test_a_session_ends_when_nobody_uses_it_and_after_its_longest_time(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.VIEW) as rig:
        begun = rig.clock.wall()
        idle = (await rig.sign_in()).body["Token"]
        used = (await rig.sign_in()).body["Token"]
        for day in range(1, MAX_SESSION_LIFETIME // DAY):
            rig.clock.set_wall(begun + day * DAY)
            assert (await rig.ask("GET", WHOAMI, token=used)).status == 200
            await rig.clock.advance(ACTIVITY_FLUSH_INTERVAL)
        assert (await rig.ask("GET", WHOAMI, token=idle)).status == 401
        rig.clock.set_wall(begun + MAX_SESSION_LIFETIME)
        assert (await rig.ask("GET", WHOAMI, token=used)).status == 401
        # The next one takes the place of those that are over.
        await rig.sign_in()
        assert len(rig.teams.sessions) == 1


async def test_use_is_stored_once_a_day(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.VIEW) as rig:
        token = (await rig.sign_in()).body["Token"]
        before = rig.swarm.local_snapshot().version
        for hour in range(25):
            rig.clock.set_wall(rig.clock.wall() + DAY // 24)
            await rig.ask("GET", WHOAMI, token=token)
            await rig.clock.advance(ACTIVITY_FLUSH_INTERVAL)
            assert rig.swarm.local_snapshot().version == before + (hour >= 23)


async def test_an_invitation_gives_one_password(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.VIEW, eve=TeamRole.ADMIN) as rig:
        admin = (await rig.sign_in("eve")).body["Token"]
        old = (await rig.sign_in("ann")).body["Token"]
        invited = await rig.ask("POST", "/shoal/users/ann/invitation", token=admin)
        page, _, secret = invited.body["Link"].partition("#")
        assert page == "https://console.example.org/invitation"
        path = f"/shoal/invitations/{secret}"
        assert (await rig.ask("GET", path)).body["Person"] == "ann"
        assert (await rig.ask("POST", path, {"Password": "Ann12345678!"})).status == 400
        begun = await rig.ask("POST", path, {"Password": "four green chairs"})
        assert begun.status == 200
        assert (await rig.ask("POST", path, {"Password": "four green chairs"})).status == 404
        # Sessions with the old password have ended.
        assert (await rig.ask("GET", WHOAMI, token=old)).status == 401
        assert (await rig.ask("GET", WHOAMI, token=begun.body["Token"])).status == 200
        assert (await rig.sign_in("ann")).status == 401


async def test_the_first_administrators_need_no_team(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, eve=TeamRole.ADMIN) as rig:
        token = (await rig.sign_in("eve")).body["Token"]
        mistyped = await rig.ask("POST", "/shoal/users/Eve/invitation?role=admin", token=token)
        assert mistyped.body["code"] == "user_not_in_team"
        assert mistyped.body["details"] == {"user": "Eve", "suggestion": "eve"}
        assert [team.name for team in rig.teams.teams] == ["shop"]
        for query, status in (("", 400), ("?role=deploy", 400), ("?role=admin", 201)):
            answer = await rig.ask("POST", f"/shoal/users/bob/invitation{query}", token=token)
            assert answer.status == status
        invited = await rig.ask("POST", "/shoal/users/bob/invitation", token=token)
        secret = invited.body["Link"].partition("#")[2]
        begun = await rig.ask("POST", f"/shoal/invitations/{secret}", {"Password": "four green chairs"})
        assert (await rig.ask("GET", "/shoal/users", token=begun.body["Token"])).status == 200


async def test_a_password_is_only_changed_by_who_knows_it(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.VIEW) as rig:
        token = (await rig.sign_in()).body["Token"]
        path, new = "/shoal/account/password", "four green chairs"
        assert (await rig.ask("POST", path, {"Password": "no", "New": new}, token=token)).status == 403
        changed = await rig.ask("POST", path, {"Password": PASSWORD, "New": new}, token=token)
        assert (await rig.ask("GET", WHOAMI, token=token)).status == 401
        assert (await rig.ask("GET", WHOAMI, token=changed.body["Token"])).status == 200


async def test_a_browser_that_was_left_open_is_no_way_to_a_first_password(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.VIEW) as rig:
        now, (password,) = rig.clock.wall(), rig.teams.accounts.passwords
        by_passkey = Token(
            id="t",
            user="ann",
            digest=hash_token("secret"),
            created_at=now,
            expires_at=now + MAX_SESSION_LIFETIME,
            session=Session(by="key", used_at=now),
        )
        for change in (RevokeCredential(id=password.id), PutToken(token=by_passkey)):
            await rig.swarm.execute(ChangeTeams(request_id=rig.swarm.generate_id(), change=change))
        choice = ("POST", "/shoal/account/password", {"New": "four green chairs"})
        rig.clock.set_wall(now + REAUTH_WINDOW + 1)
        assert (await rig.ask(*choice, token="secret")).status == 403
        rig.clock.set_wall(now + REAUTH_WINDOW)
        assert (await rig.ask(*choice, token="secret")).status == 200


def test_what_has_a_password_does_not_show_it() -> None:
    assert "green chairs" not in repr(_SignInBody(name="ann", password="four green chairs"))


async def test_the_log_says_who_runs_a_command_in_a_container(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "shoal.accounts")
    async with sign_in_rig(tmp_path, ann=TeamRole.DEPLOY) as rig:
        token = (await rig.sign_in()).body["Token"]
        await rig.ask("POST", "/containers/shop_db.1/exec", {}, token=token, address="10.0.0.9")
    assert any("ann from 10.0.0.9" in line and "shop_db.1" in line for line in caplog.messages)
