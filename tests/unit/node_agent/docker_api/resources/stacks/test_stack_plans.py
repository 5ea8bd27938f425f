"""Planning writes nothing, and applying commits a manifest once, atomically and within the caller's rights."""

import asyncio
import base64
import subprocess
import sys
import threading

import msgspec
import pytest
from msgspec.structs import replace

from manager.controlapi.stacks.stacks import MAX_STACK_FILE_BYTES
from node_agent.docker_api.http.messages import no_content
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.stacks.planner_api import PlannerThreads, ReadOnlyRoutes
from shoal.client.errors import ApiError
from shoal.deploy.plan import ApplyRequest, PlanRequest
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import SHARE_IMAGES_LABEL, ClusterSpec
from shoal_common.api.commands import CreateService, RebalanceService, UpdateService
from shoal_common.api.errors import Unavailable
from shoal_common.api.images.images import FROM_NODES_AUTO
from shoal_common.api.objects import Node, Task
from shoal_common.api.stacks.deployments import MAX_DEPLOY_BYTES, DeploymentOptions, DeploymentSource
from shoal_common.api.stacks.project_data import HostPathInfo, NodeDataReport
from shoal_common.api.states import TaskState
from testkit.assertions import raises_code
from tests.unit.node_agent.docker_api.resources.stacks.plan_rig import (
    actions,
    digest,
    node_image,
    plan_rig,
    project_manifest,
    stack_manifest,
    with_file,
)
from tests.unit.node_agent.docker_api.test_openapi import OPERATIONS, check_body, resolve

FILE = """
services:
  web: {image: 'app:%s', secrets: [key], configs: [conf]}
  db: {image: postgres}
secrets: {key: {file: ./key}}
configs: {conf: {file: ./conf}}
"""
SECRET = b"correct horse battery"
AUTH = base64.urlsafe_b64encode(b'{"username":"u","password":"p"}').decode()


def shop(version=1, stack="shop", key=SECRET, **policies):
    return stack_manifest(FILE % version, stack, files={"key": key, "conf": b"c"}, **policies)


def error_of(response):
    return response.status, response.body["code"]


def image_of(service):
    return service.spec.task_template.container.image


@pytest.fixture
def rig_of(tmp_path):
    return lambda *objects, **options: plan_rig(tmp_path, *objects, **options)


async def test_plan_writes_nothing_and_returns_no_secrets(rig_of):
    async with rig_of() as rig:
        for manifest in (shop(), shop(2, key=b"another secret", rotate=True)):
            before, rig.swarm.commands = rig.snapshot, []
            response = await rig.try_plan(replace(manifest, registry_auth={"web": AUTH}))
            assert "Rejection" not in response.body
            assert rig.snapshot is before
            assert not rig.swarm.commands
            for hidden in (AUTH, manifest.objects.secrets[0].body["Data"]):
                assert hidden not in str(response.body)
            await rig.apply(manifest)
        assert AUTH in rig.engine.credentials


async def test_apply_commits_one_change_set_and_one_revision(rig_of):
    async with rig_of() as rig:
        version = rig.snapshot.version
        result = await rig.apply(shop())
        assert rig.snapshot.version == version + 1
        assert (result.revision, result.changed) == (1, True)
        assert set(actions(result).values()) == {"create"}
        assert result.services == {"shop_web": rig.service("web").id, "shop_db": rig.service("db").id}
        assert rig.snapshot.stacks["shop"].spec.text == shop().file.text


async def test_unchanged_manifest_commits_nothing_and_omits_unchanged_files(rig_of):
    async with rig_of() as rig:
        await rig.apply(shop(rotate=True))
        before = rig.snapshot
        plan, result = await rig.plan(shop(rotate=True)), await rig.apply(shop(rotate=True))
        assert (plan.has_changes, plan.is_file_changed) == (False, False)
        assert (result.revision, result.changed) == (1, False)
        assert rig.snapshot is before
        assert {type(part) for part in rig.swarm.commands[-1].parts} == {UpdateService}


async def test_plan_names_the_services_of_other_stacks_that_get_new_data(rig_of):
    def manifest(stack, key=SECRET, conf=b"c"):
        text = (FILE % 1).replace("{file: ./key}", "{file: ./key, name: shared}")
        return stack_manifest(text, stack, files={"key": key, "conf": conf}, rotate=True)

    async with rig_of() as rig:
        for stack in ("prod", "staging"):
            await rig.apply(manifest(stack))
        usual = set((await rig.plan(manifest("staging", conf=b"not shared"))).warnings)
        assert "prod_web" not in str(usual)
        (warning,) = set((await rig.plan(manifest("staging", key=b"new"))).warnings) - usual
        assert "secret shared also reaches prod_web," in warning
        assert "staging_web" not in warning


async def test_new_credentials_reach_an_unchanged_service(rig_of):
    async with rig_of() as rig:
        await rig.apply(shop())
        await rig.apply(replace(shop(), registry_auth={"web": AUTH}))
        assert rig.service("web").registry_auth == AUTH


@pytest.mark.parametrize(("only", "restarted"), [(None, ["shop_web"]), (("db",), [])])
async def test_only_selected_dependents_are_restarted(rig_of, only, restarted):
    def render(version, **policies):
        text = """
services:
  db: {image: 'postgres:%s'}
  web: {image: app, depends_on: {db: {condition: service_started, restart: true}}}
"""
        options = DeploymentOptions(restart_dependents=True)
        return replace(project_manifest(text % version, **policies), options=options)

    async with rig_of() as rig:
        await rig.apply(render(1))
        tasks = (
            Task(
                id=service.spec.name,
                service_id=service.id,
                template_version=service.template_version,
                slot=1,
                desired_state=TaskState.RUNNING,
            )
            for service in rig.snapshot.services.values()
        )
        await rig.swarm.proposer.propose([Put(object=task) for task in tasks])
        await rig.apply(render(2, only=only))
        pending = rig.snapshot.deployments["shop/2"].pending_restarts
        assert [restart.service for restart in pending] == restarted


async def test_rejected_part_changes_nothing(rig_of):
    async with rig_of() as rig:
        await rig.apply(shop())
        before, changed = rig.snapshot, shop(2, key=b"not rotated")
        rejection = (await rig.plan(changed)).rejection
        assert error_of(await rig.try_apply(changed)) == (400, rejection.code)
        assert rig.snapshot is before


async def test_apply_uses_the_digests_of_the_plan(rig_of):
    async with rig_of() as rig:
        plan = await rig.plan(shop())
        rig.engine.digest = digest("b")
        await rig.apply(shop(), digests=plan.digests, precondition=plan.precondition)
        assert image_of(rig.service("web")) == f"app:1@{digest('a')}"
        assert rig.service("web").spec.task_template.placement.platforms
        assert set(rig.engine.lookups.values()) == {1}


async def test_stale_plan_is_rejected(rig_of):
    async with rig_of() as rig:
        for interfere in (
            lambda: rig.apply(shop()),
            lambda: rig.apply(shop(3)),
            lambda: rig.update_service("db", lambda spec: spec["Mode"]["Replicated"].update(Replicas=2)),
        ):
            plan = await rig.plan(shop(2))
            await interfere()
            before = rig.snapshot
            assert error_of(await rig.try_apply(shop(2), precondition=plan.precondition)) == (
                409,
                "plan_stale",
            )
            assert rig.snapshot is before


async def test_status_change_does_not_invalidate_a_plan(rig_of):
    async with rig_of() as rig:
        await rig.apply(shop())
        plan = await rig.plan(shop(2))
        await rig.swarm.execute(RebalanceService(request_id="status", id=rig.service("web").id))
        assert (await rig.plan(shop(2))).precondition != plan.precondition
        assert (await rig.apply(shop(2), precondition=plan.precondition)).revision == 2


async def test_conflict_at_commit_is_retried_only_without_a_precondition(rig_of):
    async with rig_of() as rig:
        rig.swarm.before_execute.append(lambda: rig.apply(shop(1)))
        assert (await rig.apply(shop(2))).revision == 2

        plan = await rig.plan(shop(3))
        rig.swarm.before_execute.append(lambda: rig.apply(shop(4)))
        assert error_of(await rig.try_apply(shop(3), precondition=plan.precondition)) == (409, "plan_stale")
        assert image_of(rig.service("web")).startswith("app:4@")


async def test_retry_returns_the_original_result(rig_of):
    async with rig_of() as rig:
        fields = {"idempotency_key": "k", "precondition": (await rig.plan(shop())).precondition}
        first = await rig.apply(shop(), **fields)
        await rig.apply(shop(2))
        before = rig.snapshot
        retried = await rig.apply(shop(), **fields)
        assert (retried.revision, retried.changed, retried.services) == (1, True, first.services)
        assert actions(retried) == {"shop_db": "create", "shop_web": "create"}
        assert rig.snapshot is before


async def test_concurrent_retries_commit_once(rig_of):
    async with rig_of() as rig:
        fields = {"idempotency_key": "k", "precondition": (await rig.plan(shop())).precondition}
        results = await asyncio.gather(*(rig.apply(shop(), **fields) for _ in range(3)))
        assert {(result.revision, result.changed) for result in results} == {(1, True)}
        assert len(rig.snapshot.revisions) == 1


async def test_idempotency_key_is_scoped_to_user_and_stack(rig_of):
    async with rig_of() as rig:
        await rig.apply(shop(), idempotency_key="k")
        assert (await rig.apply(shop(2), "ann", idempotency_key="k")).revision == 2
        assert (await rig.apply(shop(stack="blog"), idempotency_key="k")).changed
        assert "blog" in rig.snapshot.stacks


async def test_apply_requires_confirmations(rig_of):
    async with rig_of() as rig:
        await rig.apply(shop())
        other = stack_manifest("services: {other: {image: app}}", prune=True)
        response = await rig.try_apply(other, confirmations=("drift",))
        assert error_of(response) == (409, "confirmation_required")
        assert response.body["details"] == {"confirmations": ["prune_all"]}
        assert (await rig.apply(other, confirmations=("prune_all",))).services.keys() == {"shop_other"}


@pytest.mark.parametrize("options", [{"source": DeploymentSource.GIT}, {"rollback_to": 1}])
async def test_client_cannot_claim_a_manager_source(rig_of, options):
    async with rig_of() as rig:
        response = await rig.try_apply(replace(shop(), options=DeploymentOptions(**options)))
        assert error_of(response) == (400, "invalid_value")


# -- parity with the per-object routes -----------------------------------------------------------------------
async def test_sticky_volume_is_pinned_to_its_data_in_the_same_change_set(rig_of):
    text = """
    services: {db: {image: postgres, volumes: ['data:/data']}}
    volumes: {data: {labels: {io.shoal.sticky: 'true'}}}
    """
    found = {"shop_data": HostPathInfo(kind="folder", size=1)}
    reports = [NodeDataReport(id=name, name=name, fits=("service",), found=found) for name in ("n1", "n2")]
    async with rig_of(Node(id="n1"), Node(id="n2")) as rig:
        rig.locations.reports = reports
        assert (await rig.try_apply(stack_manifest(text))).body["code"] == "volume_on_multiple_nodes"
        rig.locations.reports = reports[1:]
        await rig.apply(stack_manifest(text))
        assert rig.snapshot.volumes["shop_data"].primary_node == "n2"
        (command,) = rig.swarm.commands
        assert isinstance(command.parts[-1], CreateService)


async def test_cluster_setting_shares_an_image_from_the_nodes(rig_of):
    async with rig_of(spec=ClusterSpec(labels={SHARE_IMAGES_LABEL: "true"})) as rig:
        rig.swarm.node_images["missing:1"] = [node_image(digest("c"))]
        await rig.apply(stack_manifest("services: {web: {image: 'missing:1'}}"))
        assert image_of(rig.service("web")) == f"missing:1@{digest('c')}"
        assert rig.service("web").extensions.image_from == FROM_NODES_AUTO


async def test_file_that_is_too_large_to_store_does_not_prevent_the_deployment(rig_of):
    async with rig_of() as rig:
        await rig.apply(shop())
        for version in (2, 3):
            manifest = with_file(shop(version), text="#" * MAX_STACK_FILE_BYTES)
            result = await rig.apply(manifest, precondition=(await rig.plan(manifest)).precondition)
            assert (result.revision, len(result.warnings)) == (version, 1)
        assert not rig.snapshot.stacks["shop"].spec.text


async def test_network_with_a_local_driver_is_rejected(rig_of):
    text = "{services: {web: {image: app, networks: [lan]}}, networks: {lan: {driver: weave}}}"
    async with rig_of() as rig:
        response = await rig.try_apply(stack_manifest(text))
        assert response.body["details"] == {"kind": "network", "name": "shop_lan"}
        assert not rig.swarm.commands


@pytest.mark.parametrize(
    ("services", "prune", "is_abandoned"),
    [
        ("web: {image: app, networks: [new]}, db: {image: app, networks: [new]}", False, True),
        ("web: {image: app, networks: [new]}, api: {image: app, networks: [new]}", True, True),
        ("web: {image: app, networks: [new]}", False, False),  # the orphan still uses it
        ("web: {image: app, networks: [new]}, api: {image: app, networks: [old]}", True, False),
    ],
)
async def test_deployment_names_the_network_that_it_abandons(rig_of, services, prune, is_abandoned):
    text = "{services: {%s}, networks: {old: {}, new: {}}}"
    first = "web: {image: app, networks: [old]}, db: {image: app, networks: [old]}"
    async with rig_of() as rig:
        await rig.apply(stack_manifest(text % first))
        manifest = stack_manifest(text % services, prune=prune)
        warnings = (await rig.plan(manifest)).warnings
        assert ["shoal network rm shop_old" in warning for warning in warnings] == [True] * is_abandoned
        await rig.apply(manifest)
        assert not (await rig.plan(manifest)).warnings


# -- teams ---------------------------------------------------------------------------------------------------
async def test_member_deploys_only_own_stack(rig_of):
    async with rig_of() as rig:
        await rig.apply(shop(), "ann")
        assert (await rig.apply(shop(2), "ann")).revision == 2
        assert rig.snapshot.current_revision("shop").team_member == "ann"
        rig.engine.lookups.clear()
        for user in ("bob", "vic"):
            for send in (rig.try_plan, rig.try_apply):
                assert (await send(shop(3), user)).status == 403
        # Authorization comes before validation.
        assert (await rig.send("POST", "/shoal/stacks/shop/plan", {"Manifest": 1}, "bob")).status == 403
        assert not rig.engine.lookups


async def test_member_cannot_use_restricted_settings(rig_of):
    async with rig_of() as rig:
        manifest = stack_manifest("services: {web: {image: app, volumes: ['/etc:/host']}}")
        rejection = (await rig.plan(manifest, "ann")).rejection
        assert rejection.service == "web"
        assert (await rig.try_apply(manifest, "ann")).body["code"] == rejection.code
        assert not rig.snapshot.services


@pytest.mark.parametrize(("user", "owner", "stack"), [("bob", "shop", "blog"), ("ann", "blog", "shop")])
@pytest.mark.parametrize("rotate", [False, True])
async def test_plan_does_not_depend_on_the_data_of_another_team(rig_of, user, owner, stack, rotate):
    """Bob cannot see the stack `shop`. Ann can see `blog`, but cannot modify it."""
    text = "{services: {web: {image: app, secrets: [key]}}, secrets: {key: {name: %s_key, file: ./key}}}"
    async with rig_of() as rig:
        await rig.apply(shop(stack=owner))
        same, different = [
            await rig.plan(stack_manifest(text % owner, stack, files={"key": data}, rotate=rotate), user)
            for data in (SECRET, b"something else")
        ]
        assert same.rejection is not None
        assert same == different


# -- limits --------------------------------------------------------------------------------------------------
async def test_oversized_manifest_is_rejected_before_its_body_is_read(rig_of, tmp_path):
    async with rig_of():
        reader, writer = await asyncio.open_unix_connection(tmp_path / "admin.sock")
        head = f"POST /shoal/stacks/shop/plan HTTP/1.1\r\nHost: x\r\nContent-Length: {MAX_DEPLOY_BYTES + 1}\r\n\r\n"
        writer.write(head.encode())
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 413")
        assert msgspec.json.decode(await reader.readline())["code"] == "manifest_too_large"
        writer.close()


async def test_manifest_must_match_the_path(rig_of):
    async with rig_of() as rig:
        response = await rig.send("POST", "/shoal/stacks/blog/plan", {"Manifest": shop()}, "bob")
        assert error_of(response) == (400, "invalid_value")


async def test_images_are_looked_up_concurrently_and_once(rig_of):
    async with rig_of() as rig:
        rig.engine.gate = asyncio.Barrier(2).wait
        text = "services: {a: {image: 'app:1'}, b: {image: 'app:2'}, c: {image: 'app:1'}}"
        assert not (await rig.plan(stack_manifest(text))).warnings
        assert rig.engine.lookups == {"app:1": 1, "app:2": 1}


async def test_deadline_ends_the_plan_and_frees_its_thread():
    async def hang(_):
        await asyncio.Event().wait()

    ended = threading.Event()

    def plan(api):
        try:
            api.get("/services")
        finally:
            ended.set()

    reads = ReadOnlyRoutes([Route("GET", "/services", hang)], None, is_admin=True)
    with raises_code(Unavailable, "plan_timeout"):
        await PlannerThreads(deadline=0.5).run(reads, plan)
    assert await asyncio.to_thread(ended.wait, 30)


async def test_plans_queue_for_a_single_thread(rig_of):
    async with rig_of(threads=PlannerThreads(limit=1)) as rig:
        results = await asyncio.gather(*(rig.apply(shop(stack=f"s{number}")) for number in range(3)))
        assert [result.revision for result in results] == [1, 1, 1]


async def test_planner_cannot_reach_a_route_that_writes():
    calls = []

    async def write(request):
        calls.append(request.path)
        return no_content()

    def plan(api):
        with pytest.raises(ApiError):
            api.post("/services/create", {})

    await PlannerThreads().run(
        ReadOnlyRoutes([Route("POST", "/services/create", write)], None, is_admin=True), plan
    )
    assert not calls


async def test_failed_read_keeps_its_status_and_code():
    async def fail(_):
        raise Unavailable("no leader", code="no_leader")

    reads = ReadOnlyRoutes([Route("GET", "/services", fail)], None, is_admin=True)
    with pytest.raises(Unavailable) as raised:
        await PlannerThreads().run(reads, lambda api: api.list("/services"))
    assert raised.value.code == "no_leader"


async def test_bodies_match_the_api_description(rig_of):
    async with rig_of() as rig:
        for manifest in (shop(), shop(2, key=b"new", rotate=True), shop(key=b"rejected")):
            plan = await rig.plan(manifest)
            apply = ApplyRequest(manifest=manifest, digests=plan.digests, precondition=plan.precondition)
            for route, body in (("plan", PlanRequest(manifest=manifest)), ("deployments", apply)):
                operation = OPERATIONS["POST", f"/shoal/stacks/{{name}}/{route}"]
                check_body(operation["requestBody"], msgspec.json.decode(msgspec.json.encode(body)))
                response = await rig.send("POST", f"/shoal/stacks/shop/{route}", body)
                check_body(
                    resolve(operation["responses"]["200" if response.status == 200 else "default"]),
                    response.body,
                )


def test_planner_imports_no_file_loader():
    script = "import sys, shoal.deploy.planner.commit; print(*{'yaml', 'stack_specs.compose'} & sys.modules.keys())"
    assert not subprocess.run([sys.executable, "-c", script], capture_output=True, check=True).stdout.strip()
