"""Sign-in test rig: the console listener on a real socket, backed by an in-memory store.

async with sign_in_rig(directory, ann=TeamRole.DEPLOY, eve=TeamRole.ADMIN) as rig:
    token = (await rig.sign_in("ann")).body["Token"]
    response = await rig.ask("GET", "/shoal/whoami", token=token)
"""

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

from manager.access.accounts.passwords import hash_password
from manager.access.teams.scope import get_teams
from manager.controlapi.control import Control
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from node_agent.docker_api.http.audit_context import AUDIT_ACTOR
from node_agent.docker_api.http.listeners import bind_unix
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.resources.access.accounts import AccountsResource
from node_agent.docker_api.resources.access.passwords import PasswordVerifier
from node_agent.docker_api.resources.access.teams import TeamAdminHandlers
from node_agent.docker_api.teams.console_listener import create_console_gateway
from node_agent.docker_api.teams.gateway import TeamGateway
from node_agent.docker_api.teams.own_teams import TeamMemberHandlers
from node_agent.docker_api.teams.sessions import SessionManager
from node_agent.listeners.metrics_endpoint import NotFoundUpstream
from node_agent.process import system
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.access.accounts import Accounts, Password
from shoal_common.api.access.root_ca import JoinTokens
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.commands import AttributedCommand, Outcome, UnattributedCommand
from shoal_common.api.contracts import Caller
from shoal_common.api.ingress.web import CONSOLE_LABEL
from shoal_common.api.objects import Object
from shoal_common.api.specs import Labels
from shoal_common.api.states import Role
from testkit.api_client import ClientResponse, send_request
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster

CONSOLE_NAME = "console.example.org"
PASSWORD = "purple lamp under seven trees"
FAST_HASH_COST = (4, 8, 1)
"""Password hashing parameters that keep tests fast."""
MANAGER_CALLER = Caller(node_id="n1", role=Role.MANAGER)


class InMemorySwarm:
    """The part of the swarm interface that the account handlers use, backed by a store without Raft."""

    generate_id = staticmethod(system.generate_id)
    generate_secret = staticmethod(system.generate_token_secret)

    def __init__(self, store: Store, clock: ManualClock) -> None:
        self._store = store
        self._control = Control(store=store, proposer=MemoryProposer(store, clock))

    async def read(self) -> Snapshot:
        return self._store.snapshot

    def local_snapshot(self) -> Snapshot:
        return self._store.snapshot

    async def execute(self, command: UnattributedCommand) -> Outcome:
        actor = AUDIT_ACTOR.get()
        return await self._control.execute(
            MANAGER_CALLER, AttributedCommand(by=actor, command=command) if actor else command
        )


class SignInRig:
    """Client for the console listener, with access to its clock and store."""

    def __init__(self, socket: Path, swarm: InMemorySwarm, clock: ManualClock) -> None:
        self.socket, self.swarm, self.clock = socket, swarm, clock

    @property
    def teams(self) -> Teams:
        return get_teams(self.swarm.local_snapshot().cluster)

    async def ask(
        self, method: str, path: str, body: object = None, *, token: str = "", address: str = ""
    ) -> ClientResponse:
        """Send a request as the console server would for a client whose session cookie holds `token`."""
        headers = {"X-Forwarded-For": address}
        if token:
            headers["Authorization"] = f"Bearer {token}"
        return await asyncio.to_thread(send_request, self.socket, method, path, body, headers=headers)

    async def sign_in(self, name: str = "ann", password: str = PASSWORD, address: str = "") -> ClientResponse:
        body = {"Name": name, "Password": password, "Address": address, "Browser": "Firefox"}
        return await self.ask("POST", "/shoal/sign-in", body)


@asynccontextmanager
async def sign_in_rig(
    directory: Path,
    *objects: Object,
    settings: Labels | None = None,
    passwords: Collection[str] | None = None,
    **users: TeamRole,
) -> AsyncIterator[SignInRig]:
    """Start the console listener with `users` as members of the team `shop`.

    `objects` are added to the store, and `settings` are cluster labels. `passwords` names the users whose
    password is set to PASSWORD (default: all).
    """
    clock, store = ManualClock(), Store()
    stored = hash_password(PASSWORD, b"salt", FAST_HASH_COST)
    users_with_password = users if passwords is None else passwords
    password_records = [
        Password(id=f"{name}-password", user=name, hash=stored) for name in users_with_password
    ]
    team = Team(name="shop", stacks=("shop",), members=users)
    teams = Teams(teams=(team,), accounts=Accounts(passwords=tuple(password_records)))
    spec, tokens = (
        ClusterSpec(labels={CONSOLE_LABEL: CONSOLE_NAME, **(settings or {})}),
        JoinTokens(manager="SWMTKN-1-a-b"),
    )
    cluster = new_cluster(spec=spec, teams=teams, join_tokens=tokens)
    await MemoryProposer(store, clock).propose([Put(object=stored) for stored in (cluster, *objects)])

    swarm = InMemorySwarm(store, clock)
    # The handlers under test use only the methods that InMemorySwarm implements.
    untyped_swarm = cast("Any", swarm)
    password_service, sessions = (
        PasswordVerifier(untyped_swarm, clock, swarm.generate_secret, FAST_HASH_COST),
        SessionManager(untyped_swarm, clock),
    )
    admin_resources = (
        TeamAdminHandlers(untyped_swarm, clock, system.generate_serial),
        AccountsResource(untyped_swarm, clock, password_service),
    )
    gateway = TeamGateway(
        untyped_swarm,
        clock,
        admin_server=ApiServer(
            [route for resource in admin_resources for route in resource.routes()], NotFoundUpstream("")
        ),
        upstream=NotFoundUpstream(""),
        routes=lambda view: TeamMemberHandlers(view, clock).routes(),
        sessions=sessions,
    )
    console = create_console_gateway(
        untyped_swarm, clock, passwords=password_service, sessions=sessions, team_gateway=gateway
    )
    server = ApiServer([], console, reserved_paths=frozenset())
    path = directory / "console.sock"
    listener = bind_unix(str(path), group=None, mode=0o600)
    async with background(
        sessions.run, password_service.failed_sign_ins.run, partial(server.run, [listener])
    ):
        yield SignInRig(path, swarm, clock)
