"""Viewers and read-only consoles get the names of variables, but no values, on any route.

The routes come from the daemon's and the console's own tables, so a new one fails until it is classified.
"""

import json
import re
from unittest.mock import MagicMock

import pytest
from aiohttp import ClientSession

from node_agent.docker_api.passthrough.secret_masks import SAFE_PS_OPTIONS
from shoal.client.connection.endpoint import parse_endpoint
from shoal.console.api_allowlist import is_allowed_read
from shoal.console.api_client import DaemonClient
from shoal.console.auth.local import ConsoleSettings
from shoal.console.channels import CHANNELS
from shoal.console.guards import AccessGuard
from shoal.console.server import create_local_console, run_server
from shoal_common.aio.clock import ManualClock
from testkit.inventory.daemon_routes import daemon_routes
from testkit.inventory.team_routes import REQUIRED_ROLES
from tests.unit.node_agent.docker_api.teams.access_cases import MEMBER_ROUTES, Request
from tests.unit.node_agent.docker_api.teams.access_rig import (
    ADMINISTRATOR,
    AUDITOR,
    BANK,
    SHOP,
    TENANTS,
    USERS,
    access_rig,
    build_history,
    to_spec,
    update,
)

VIEWER, DEPLOYER = USERS[:2]
RESTRICTED = next(tenant for tenant in TENANTS if tenant.is_restricted)
LISTS_VARIABLES = {
    "GET /services",
    "GET /services/{id}",
    "GET /shoal/services/{id}/history",
    "GET /tasks",
    "GET /tasks/{id}",
    "GET /containers/{id}/json",
    "GET /shoal/stacks/{name}/file",
}
"""The routes on which the `view` role gets the names. No other route of that role has values for anyone."""
CONSOLE_READS_WITHOUT_VARIABLES = {
    *("/swarm", "/shoal/load", "/shoal/users", "/shoal/sessions", "/shoal/account/passkeys"),
    "/shoal/cluster/backup",
    *(f"/shoal/nodes/{{id}}/{verb}" for verb in ("drain", "evictions", "load", "preview", "volume-moves")),
}
"""What the console reads besides the routes of members."""
CONSOLE_ROUTES = {
    "refused": {"POST /api/stacks/{does}", "POST /api/removed", "GET /terminal"},
    "read below": {"* /api/{path}", "GET /api/stacks/{name}/summary"},
    "events, logs and statistics": {"GET /live"},
    "no request to the daemon": {
        "POST /api/lines/{does}",
        "POST /api/removed/{id}",
        "DELETE /api/removed/{id}",
    },
}


def with_drift(snapshot):
    """Change a variable of `app` after its deployment."""
    service = snapshot.services[SHOP.id("app")]
    environment = [*service.spec.task_template.container.env, f"REGION={SHOP.value('drift')}"]
    return update(snapshot, service, spec=to_spec(SHOP.spec(Env=environment)), history=())


def find_values(text, tenant=SHOP):
    return set(re.findall(tenant.value(r"(\w+)"), text))


def iter_requests(route, own, tenant=SHOP):
    for case in MEMBER_ROUTES[route]:
        built = case.build(own, tenant)
        snapshot = case.prepare(build_history()[-1], tenant)
        yield (
            built if isinstance(built, Request) else Request(built),
            with_drift(snapshot) if route.startswith("GET") else snapshot,
        )


async def send_all(rig, user, route, tenant=SHOP):
    """Yield each response, and the values in it that the request did not supply."""
    for request, snapshot in iter_requests(route, user.own, tenant):
        rig.swarm.snapshot = snapshot
        _, response = await rig.send(user, route.split()[0], request.target, request.body, request.headers)
        yield (
            response,
            find_values(response, tenant) - find_values(json.dumps(request.body, default=repr), tenant),
        )


@pytest.mark.slow
async def test_view_role_gets_no_value_on_any_route(tmp_path):
    leaks, listing = [], set()
    async with access_rig(tmp_path) as rig:
        for (method, pattern), role in REQUIRED_ROLES.items():
            route = f"{method} {pattern}"
            for user in (VIEWER, AUDITOR):
                async for response, values in send_all(rig, user, route):
                    leaks += [(route, user.name, values)] * bool(values)
                    assert route not in LISTS_VARIABLES or "DSN=" in response, (route, user.name)
            if role == "view" and any([values async for _, values in send_all(rig, DEPLOYER, route)]):
                listing.add(route)
    assert not leaks
    assert listing == LISTS_VARIABLES


@pytest.mark.slow
async def test_view_role_in_one_team_hides_nothing_in_another(tmp_path):
    async with access_rig(tmp_path) as rig:
        for route in LISTS_VARIABLES:
            assert all([values async for _, values in send_all(rig, AUDITOR, route, BANK)]), route


async def test_viewer_sees_which_variable_has_drifted(tmp_path):
    async with access_rig(tmp_path) as rig:
        rig.swarm.snapshot = with_drift(rig.swarm.snapshot)
        _, response = await rig.send(VIEWER, "GET", "/shoal/stacks/shop/file")
    file = json.loads(response.partition("\r\n\r\n")[2])
    assert [(row["Path"].rpartition(".")[2], row["Before"], row["After"]) for row in file["Differences"]] == [
        ("REGION", "", "(hidden)")
    ]
    assert file["Variables"] == {"ZONE": "(hidden)"}


async def test_preview_of_a_file_edit_needs_the_deploy_role(tmp_path):
    """The preview quotes the lines around the edit."""
    target, spec = f"/shoal/services/{SHOP.id('app')}/file", SHOP.spec(version=3)
    async with access_rig(tmp_path) as rig:
        assert "file" in find_values((await rig.send(DEPLOYER, "POST", target, spec))[1])
        assert (await rig.send(AUDITOR, "POST", target, spec))[0] == 403


@pytest.mark.parametrize(("user", "tenant"), [(VIEWER, SHOP), (AUDITOR, SHOP), (DEPLOYER, RESTRICTED)])
async def test_container_reveals_its_environment_only_to_those_who_can_exec(tmp_path, user, tenant):
    async with access_rig(tmp_path) as rig:
        status, response = await rig.send(user, "GET", f"/containers/{tenant.container}/json")
        assert (status, find_values(response, tenant)) == (200, set())
        for options in ("eww", "-o+pid,environ", "aux+e", "eww&ps_args=aux"):
            assert (await rig.send(user, "GET", f"/containers/{tenant.container}/top?ps_args={options}"))[
                0
            ] == 403


async def test_viewer_lists_processes_and_deployer_chooses_the_options(tmp_path):
    async with access_rig(tmp_path) as rig:
        for user, options in (*((VIEWER, safe) for safe in SAFE_PS_OPTIONS), (DEPLOYER, "eww")):
            assert (await rig.send(user, "GET", f"/containers/{SHOP.container}/top?ps_args={options}"))[
                0
            ] == 200


async def test_spec_with_hidden_values_is_not_stored_after_a_promotion(tmp_path):
    path = f"/services/{SHOP.id('app')}"
    async with access_rig(tmp_path) as rig:
        service = json.loads((await rig.send(VIEWER, "GET", path))[1].partition("\r\n\r\n")[2])
        target = f"{path}/update?version={service['Version']['Index']}"
        assert (await rig.send(DEPLOYER, "POST", target, service["Spec"]))[0] == 400
        assert rig.swarm.snapshot is build_history()[-1]


# -- the read-only console -----------------------------------------------------------------------------------
def list_console_reads():
    patterns = {route.pattern for route in daemon_routes(MagicMock(), ManualClock()) if route.method == "GET"}
    return {pattern for pattern in patterns if is_allowed_read("GET", re.sub(r"\{.*?\}", "1", pattern))}


def test_every_route_of_the_console_is_classified():
    assert {path for path in list_console_reads() if f"GET {path}" not in MEMBER_ROUTES} == (
        CONSOLE_READS_WITHOUT_VARIABLES
    )
    application = create_local_console(MagicMock(), AccessGuard(str), ConsoleSettings()).create_application()
    served = {
        f"{route.method} {route.resource.canonical}"
        for route in application.router.routes()
        if route.method != "HEAD" and not route.handler.__name__.startswith("_serve_")
        if route.handler.__qualname__.startswith("Console.")
    }
    assert served == set().union(*CONSOLE_ROUTES.values())
    assert CHANNELS.keys() == {"events", "stats", "logs", "earlier", "before", "after", "around"}


@pytest.mark.slow
@pytest.mark.parametrize("read_only", [True, False])
async def test_read_only_console_gets_no_value_on_any_route(tmp_path, read_only):
    routes = {f"GET {path}" for path in list_console_reads()} & MEMBER_ROUTES.keys()
    guard, with_names, with_values = AccessGuard(lambda: "word"), set(), set()
    async with access_rig(tmp_path) as rig, ClientSession() as browser:
        token = (("Authorization", f"Bearer {ADMINISTRATOR.name}"),)
        daemon = DaemonClient(parse_endpoint(rig.socket)._replace(headers=token))
        async with run_server(daemon, guard, ConsoleSettings(read_only=read_only)) as port:
            host = f"127.0.0.1:{port}"
            cookies = {guard.get_cookie_name(host): guard.sign_in("", "", now=0)}
            for route in routes:
                for request, rig.swarm.snapshot in iter_requests(route, SHOP):
                    text = await (
                        await browser.get(f"http://{host}/api{request.target}", cookies=cookies)
                    ).text()
                    with_names |= {route} if "DSN=" in text else set()
                    with_values |= {route} if find_values(text) else set()
            summary = await browser.get(f"http://{host}/api/stacks/shop/summary", cookies=cookies)
            assert (summary.status, find_values(await summary.text())) == (200, set())
    assert with_names == routes & LISTS_VARIABLES
    assert with_values == (set() if read_only else with_names)
