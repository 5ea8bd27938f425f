"""People add a passkey once they are signed in, and then sign in without a name."""

import sys
from pathlib import Path

import pytest

from node_agent.docker_api.teams.reauthentication import REAUTH_WINDOW
from shoal_common.api.access.teams import TeamRole
from testkit.console.sign_in_rig import sign_in_rig
from tests.unit.manager.access.accounts.test_passkeys import Device

OWN, SIGN_IN = "/shoal/account/passkeys", "/shoal/sign-in/passkey"


async def test_a_passkey_signs_its_person_in_until_it_is_removed(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.VIEW, eve=TeamRole.VIEW) as rig:
        ann, eve = [(await rig.sign_in(name)).body["Token"] for name in ("ann", "eve")]
        device = Device()
        question = (await rig.ask("POST", f"{OWN}/begin", token=ann)).body
        added = {"Answer": device.make(question), "Browser": "Firefox"}
        assert (await rig.ask("POST", OWN, added, token=eve)).status == 400
        assert (await rig.ask("POST", OWN, added, token=ann)).status == 201
        (own,) = (await rig.ask("GET", OWN, token=ann)).body
        assert own["Name"] == "Firefox"

        answer = {"Answer": device.sign_in((await rig.ask("POST", f"{SIGN_IN}/begin")).body)}
        begun = await rig.ask("POST", SIGN_IN, answer)
        assert (begun.status, begun.body["Person"]) == (200, "ann")
        assert (await rig.ask("POST", SIGN_IN, answer)).status == 401, "the same answer again"
        assert (await rig.ask("DELETE", f"{OWN}/{own['ID']}", token=eve)).status == 404
        assert (await rig.ask("DELETE", f"{OWN}/{own['ID']}", token=ann)).status == 204
        # What began with it has ended, too.
        assert (await rig.ask("GET", "/shoal/whoami", token=begun.body["Token"])).status == 401
        answer = {"Answer": device.sign_in((await rig.ask("POST", f"{SIGN_IN}/begin")).body)}
        assert (await rig.ask("POST", SIGN_IN, answer)).status == 401


async def test_a_browser_that_was_left_open_is_no_way_to_add_one(tmp_path: Path) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.VIEW) as rig:
        token = (await rig.sign_in()).body["Token"]
        rig.clock.set_wall(rig.clock.wall() + REAUTH_WINDOW + 1)
        refused = await rig.ask("POST", f"{OWN}/begin", token=token)
        assert (refused.status, refused.body["code"]) == (403, "reauthentication_required")
        assert (await rig.ask("POST", f"{OWN}/begin")).status == 401


async def test_passkeys_are_only_offered_where_the_managers_python_can_check_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with sign_in_rig(tmp_path, ann=TeamRole.VIEW) as rig:
        assert (await rig.ask("GET", "/shoal/sign-in")).body["Passkeys"] is True
        monkeypatch.setitem(sys.modules, "fido2", None)  # as on a host without it
        assert (await rig.ask("GET", "/shoal/sign-in")).body["Passkeys"] is False
        refused = await rig.ask("POST", f"{SIGN_IN}/begin")
        assert refused.body["code"] == "passkeys_unsupported"
