"""A manager that can't confirm its state with a leader accepts no team credential."""

import asyncio
import re
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, MagicMock

import pytest
from msgspec.structs import replace

from node_agent.docker_api.teams.gateway import ACCESS_RECHECK_INTERVAL, ACCESS_RECHECK_TIMEOUT
from shoal_common.aio.clock import ManualClock
from shoal_common.api.access.teams import Team, TeamRole, Token, hash_token
from shoal_common.api.errors import NoLeader
from testkit.console.sign_in_rig import sign_in_rig
from testkit.inventory.daemon_routes import daemon_routes
from tests.unit.node_agent.docker_api.teams.access_rig import SHOP, USERS, User, access_rig, update
from tests.unit.shoal.console.auth.test_forward_auth import WIKI, guarded

ADMIN, MEMBER, STRANGER = User("boss", SHOP, TeamRole.ADMIN), USERS[1], User("stranger", SHOP, None)
CAUSE = "cannot reach m1 (192.0.2.1:2377)"


def add_administrator(swarm):
    cluster = swarm.snapshot.cluster
    teams = replace(
        cluster.teams,
        teams=(*cluster.teams.teams, Team(name="ops", members={ADMIN.name: TeamRole.ADMIN})),
        tokens=(*cluster.teams.tokens, Token(id="boss", user=ADMIN.name, digest=hash_token(ADMIN.name))),
    )
    swarm.snapshot = update(swarm.snapshot, cluster, teams=teams)


def lose_leader(swarm, *, electing=False):
    swarm.read, swarm.no_leader_reason = AsyncMock(side_effect=NoLeader(CAUSE, electing=electing)), CAUSE


@pytest.mark.slow
async def test_every_route_is_refused(tmp_path):
    routes = {
        (route.method, re.sub("{.*?}", "x", route.pattern))
        for route in daemon_routes(MagicMock(), ManualClock())
    }
    routes |= {("POST", "/containers/create"), ("POST", "/exec/x/start"), ("GET", "/images/json")}
    async with access_rig(tmp_path) as rig:
        add_administrator(rig.swarm)
        assert (await rig.send(ADMIN, "GET", "/images/json"))[0] == 404  # the engine's answer
        lose_leader(rig.swarm)
        rig.nodes.requests.clear()
        statuses = {
            (user.name, *route): (await rig.send(user, *route))[0]
            for user in (ADMIN, MEMBER)
            for route in routes
        }
        assert {request: status for request, status in statuses.items() if status != 503} == {}
        assert rig.nodes.requests == []


async def test_only_known_users_learn_which_managers_are_missing(tmp_path):
    async with access_rig(tmp_path) as rig:
        lose_leader(rig.swarm)
        assert CAUSE in (await rig.send(MEMBER, "GET", "/_ping"))[1]
        status, response = await rig.send(STRANGER, "GET", "/_ping")
        assert (status, CAUSE in response) == (503, False)


async def test_console_sessions_are_refused(tmp_path):
    async with sign_in_rig(tmp_path, ann=TeamRole.ADMIN) as rig:
        token = (await rig.sign_in("ann")).body["Token"]
        lose_leader(rig.swarm)
        # Without the check, the first would be passed to the engine.
        for path in ("/containers/json", "/shoal/whoami", "/shoal/sessions", "/shoal/account/passkeys"):
            assert (await rig.ask("GET", path, token=token)).status == 503, path


@asynccontextmanager
async def open_stream(directory):
    """Follow a member's events. Yields the swarm, and a function that lets time pass and tells if they end."""
    clock = ManualClock()
    async with access_rig(directory, clock) as rig:
        reader, writer = await asyncio.open_unix_connection(rig.socket)
        writer.write(
            f"GET /events HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {MEMBER.name}\r\n\r\n".encode()
        )
        assert b" 200 " in await reader.readuntil(b"\r\n\r\n")
        rest = asyncio.create_task(reader.read())

        async def ends_within(seconds):
            await clock.advance(seconds)
            await clock.advance(0)
            return rest.done()

        try:
            yield rig.swarm, ends_within
        finally:
            writer.close()
            await asyncio.gather(rest, return_exceptions=True)


async def test_stream_ends_when_the_manager_is_cut_off(tmp_path):
    async with open_stream(tmp_path) as (swarm, ends_within):
        assert not await ends_within(3 * ACCESS_RECHECK_TIMEOUT)
        lose_leader(swarm)
        assert await ends_within(ACCESS_RECHECK_INTERVAL)


async def test_stream_survives_a_slow_election_but_not_an_endless_one(tmp_path):
    async with open_stream(tmp_path) as (swarm, ends_within):
        lose_leader(swarm, electing=True)
        assert not await ends_within(ACCESS_RECHECK_TIMEOUT - 2)
        del swarm.read
        assert not await ends_within(2 * ACCESS_RECHECK_TIMEOUT)
        lose_leader(swarm, electing=True)
        assert await ends_within(ACCESS_RECHECK_TIMEOUT + ACCESS_RECHECK_INTERVAL)


async def test_stream_ends_when_the_leader_does_not_answer(tmp_path):
    async with open_stream(tmp_path) as (swarm, ends_within):
        swarm.read = asyncio.Event().wait
        assert await ends_within(ACCESS_RECHECK_TIMEOUT + ACCESS_RECHECK_INTERVAL)


async def test_sites_keep_admitting_their_signed_in_users(tmp_path):
    async with sign_in_rig(tmp_path, guarded("wiki", WIKI), ann=TeamRole.VIEW) as rig:
        token = (await rig.sign_in("ann")).body["Token"]
        body = {"Host": WIKI, "Browser": hash_token("nonce")}
        ticket = (await rig.ask("POST", "/shoal/session/ticket", body, token=token)).body
        body = {"Host": WIKI, "Browser": "nonce", **ticket}
        site_pass = (await rig.ask("POST", "/shoal/sign-in/application/ticket", body)).body["Pass"]
        lose_leader(rig.swarm)
        response = await rig.ask("POST", "/shoal/sign-in/application", {"Host": WIKI, "Shown": site_pass})
        assert (response.status, response.body["Person"]) == (200, "ann")
