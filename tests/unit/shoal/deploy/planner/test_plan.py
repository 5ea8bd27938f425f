"""Each policy of a manifest has the documented effect on the plan, and on what is deployed."""

import copy

import pytest
from msgspec.structs import replace

from shoal.deploy.data import DataRequirements, MountSource
from shoal.deploy.manifest import Location
from shoal.deploy.plan import PlanRequest
from shoal_common.api.objects import Node
from shoal_common.api.services.replicas import NO_RESTART_LABEL
from shoal_common.api.stacks.deployments import DeploymentOptions, DeploymentSource
from shoal_common.api.stacks.project_data import RESTARTS_AFTER_LABEL, HostPathInfo, NodeDataReport
from stack_specs.conversion.reruns import RUN_FOR_LABEL
from tests.unit.node_agent.docker_api.resources.stacks.plan_rig import (
    actions,
    digest,
    node_image,
    plan_rig,
    project_manifest,
    stack_manifest,
    with_file,
)

SHOP = """
services:
  web: {image: app, depends_on: {db: {condition: service_started, restart: true}}}
  db: {image: '%s'}
"""


def shop(database="postgres", **policies):
    return project_manifest(SHOP % database, **policies)


def codes(plan):
    return [confirmation.code for confirmation in plan.confirmations]


def set_env(spec):
    spec["TaskTemplate"]["ContainerSpec"]["Env"] = ["DEBUG=1"]


def scale(spec):
    spec["Mode"]["Replicated"]["Replicas"] = 4


# -- selection -----------------------------------------------------------------------------------------------
async def test_selected_service_waits_only_for_deployed_dependencies(tmp_path):
    async with plan_rig(tmp_path) as rig:
        assert (await rig.apply(shop(only=("web",)))).services.keys() == {"shop_web"}
        assert not rig.service("web").extensions.depends_on
        assert RESTARTS_AFTER_LABEL not in rig.service("web").spec.labels
        await rig.apply(shop(only=("db",)))
        await rig.apply(shop(only=("web",)))
        assert rig.service("web").extensions.depends_on


async def test_prune_spares_unselected_and_untouched_services(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await rig.apply(project_manifest(SHOP % "postgres" + "  debug: {image: app}\n  old: {image: app}\n"))
        assert (await rig.plan(shop(only=("web",), untouched=("debug",)))).orphans == ("shop_old",)
        result = await rig.apply(shop("postgres:2", only=("web",), untouched=("debug",), prune=True))
        assert actions(result) == {"shop_old": "remove", "shop_default": "keep", "shop_web": "keep"}
        assert result.services.keys() == {"shop_web", "shop_db", "shop_debug"}


async def test_no_recreate_deploys_only_new_services(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await rig.apply(shop(only=("db",)))
        plan = await rig.plan(shop("postgres:2", no_recreate=True, prune=True))
        assert actions(plan) == {"shop_default": "keep", "shop_web": "create"}


async def test_recreate_replaces_tasks_and_announces_dependent_restarts(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await rig.apply(shop())
        plan = await rig.plan(shop(recreate=("db",)))
        assert actions(plan) == {"shop_default": "keep", "shop_db": "update", "shop_web": "keep"}
        assert [service.restarts_after for service in plan.services] == ["", "db"]
        both = await rig.plan(shop(recreate=("db", "web")))
        assert not any(service.restarts_after for service in both.services)
        await rig.apply(shop(recreate=("db",)))
        assert rig.service("db").spec.task_template.force_update == 1


async def test_no_restart_is_announced_for_a_sidecar_of_the_recreated_service(tmp_path):
    text = "services:\n  db: {image: %s}\n  agent: {image: app, network_mode: 'service:db'}\n"
    async with plan_rig(tmp_path) as rig:
        await rig.apply(project_manifest(text % "postgres"))
        plan = await rig.plan(project_manifest(text % "postgres:2"))
        assert actions(plan)["shop_db"] == "update"
        assert not any(service.restarts_after for service in plan.services)


# -- deployed values -----------------------------------------------------------------------------------------
async def test_keep_replicas(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await rig.apply(shop())
        await rig.update_service("web", scale)
        assert not (await rig.plan(shop(keep_replicas=True))).has_changes
        assert (await rig.plan(shop())).has_changes


async def test_reused_image_does_not_rerun_a_job(tmp_path):
    text = """
    services:
      web: {build: ., depends_on: {setup: {condition: service_completed_successfully}}}
      setup: {image: app}
    """
    reusing = project_manifest(text, images={"web": "placeholder"}, reuse_images=("web",))
    async with plan_rig(tmp_path) as rig:
        rejection = (await rig.plan(reusing)).rejection
        assert (rejection.code, rejection.service) == ("needs_project_directory", "web")
        rig.swarm.node_images["shop-web:1"] = [node_image(digest("c"))]
        built = project_manifest(text, images={"web": "shop-web:1"})
        await rig.apply(built)
        (job,) = (request for request in built.objects.services if request.stack_name == "setup")
        assert rig.service("setup").spec.labels[RUN_FOR_LABEL] == job.body["Labels"][RUN_FOR_LABEL]
        assert not (await rig.plan(reusing)).has_changes


async def test_reuse_mounts_copies_the_deployed_files(tmp_path):
    text = "{services: {web: {image: app, configs: [{source: c, target: /c}]}}, configs: {c: {file: ./c}}}"
    edited = "services: {web: {image: app}}"
    async with plan_rig(tmp_path) as rig:
        await rig.apply(stack_manifest(text, files={"c": b"data"}))
        assert not (await rig.plan(stack_manifest(edited, reuse_mounts={"web": ("/c",)}))).has_changes
        plan = await rig.plan(stack_manifest(edited, reuse_mounts={"web": ("/other",)}))
        assert plan.rejection.code == "needs_project_directory"


# -- images --------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(("mode", "is_updated"), [("always", True), ("changed", False), ("never", False)])
async def test_moved_tag(tmp_path, mode, is_updated):
    async with plan_rig(tmp_path) as rig:
        await rig.apply(shop())
        rig.engine.digest = digest("b")
        assert (await rig.plan(shop(resolve_image=mode, pulled_images=True))).has_changes is is_updated


async def test_missing_image_is_a_warning_or_a_located_rejection(tmp_path):
    async with plan_rig(tmp_path) as rig:
        plan = await rig.plan(shop("missing"))
        assert plan.rejection is None
        assert "missing:latest" in plan.warnings[0]
        locations = {"services.db.image": Location(file="other.yaml", line=7)}
        rejection = (
            await rig.plan(replace(shop("missing", require_images=True), locations=locations))
        ).rejection
        assert (rejection.code, rejection.service, rejection.line) == ("image_unavailable", "db", 7)
        assert rejection.message == f"other.yaml:7: {rejection.reason}"


async def test_image_that_is_only_on_a_node_is_copied_from_it(tmp_path):
    manifest = shop("missing:1", node_images=True, require_images=True, resolve_image="changed")
    async with plan_rig(tmp_path) as rig:
        rig.swarm.node_images["missing:1"] = [node_image(digest("c"))]
        assert not (await rig.apply(manifest)).warnings
        assert rig.service("db").spec.task_template.container.image == f"missing:1@{digest('c')}"
        assert rig.service("db").extensions.image_from == "nodes"
        assert not (await rig.plan(manifest)).has_changes


async def test_team_member_plans_a_project_without_access_to_nodes(tmp_path):
    manifest = shop(
        node_images=True,
        require_images=True,
        pulled_images=True,
        restart_exited=True,
        resolve_image="changed",
    )
    manifest = replace(manifest, data=DataRequirements(project="shop"))
    async with plan_rig(tmp_path) as rig:
        await rig.apply(manifest, "ann")
        plan = await rig.plan(manifest, "ann")
        assert (plan.rejection, plan.has_changes) == (None, False)


# -- confirmations and warnings ------------------------------------------------------------------------------
async def test_drift_requires_confirmation_only_if_it_is_reverted(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await rig.apply(shop())
        await rig.update_service("db", scale)
        assert not codes(await rig.plan(shop()))
        await rig.update_service("web", set_env)
        (confirmation,) = (await rig.plan(shop())).confirmations
        assert (confirmation.code, confirmation.names) == ("drift", ("web",))
        assert not codes(await rig.plan(shop(only=("db",))))


async def test_lost_variables_require_confirmation(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await rig.apply(with_file(shop(), variables={"TAG": "1"}))
        (confirmation,) = (
            await rig.plan(with_file(shop("postgres:2"), unset_variables=("TAG", "NEW")))
        ).confirmations
        assert (confirmation.code, confirmation.names) == ("lost_variables", ("TAG",))
        assert not codes(await rig.plan(with_file(shop(), unset_variables=("TAG",))))


async def test_overriding_git_warns_except_for_git_itself(tmp_path):
    async with plan_rig(tmp_path) as rig:
        repository = {"URL": "https://git.example.org/shop.git", "Path": "stack.yml"}
        assert (await rig.send("POST", "/shoal/stacks/shop/repository", repository)).status == 204
        plan = await rig.plan(shop())
        assert codes(plan) == ["override_git"]
        assert plan.warnings == (plan.confirmations[0].message,)
        from_git = replace(shop(), options=DeploymentOptions(source=DeploymentSource.GIT))
        assert not codes(await rig.deployer.plan(PlanRequest(manifest=from_git)))
        # The stack has a version although it has no file yet.
        await rig.apply(shop(), confirmations=("override_git",), precondition=plan.precondition)
        assert rig.snapshot.stacks["shop"].gitops is not None


async def test_volume_warnings(tmp_path):
    text = "{services: {db: {image: postgres, volumes: ['data:/d'], deploy: {replicas: %d}}}, volumes: {data: {%s}}}"
    sticky = "labels: {io.shoal.sticky: 'true'}"
    async with plan_rig(tmp_path) as rig:
        assert not (await rig.plan(stack_manifest(text % (1, "")))).warnings
        assert not (await rig.apply(stack_manifest(text % (1, sticky)))).warnings
        plan = await rig.plan(stack_manifest(text % (2, sticky)))
        assert codes(plan) == ["shared_volume"]
        assert plan.shared_volumes == plan.warnings


async def test_renamed_database_is_rejected_while_the_old_server_would_stay(tmp_path):
    def define(name, extra=""):
        service = f"{name}: {{image: postgres, volumes: ['data:/var/lib/postgresql/data'], {extra}}}"
        return stack_manifest(f"services: {{{service}}}\nvolumes: {{data: {{}}}}")

    async with plan_rig(tmp_path) as rig:
        await rig.apply(define("db"))
        renamed = define("postgres", "environment: [DB_HOST=postgres]")
        assert (await rig.plan(renamed)).rejection.code == "volume_in_use"
        for manifest in (
            replace(renamed, policies=replace(renamed.policies, prune=True)),
            define("backup", "command: pg_dumpall"),
            define("other", "deploy: {placement: {constraints: [node.hostname==w1]}}"),
        ):
            assert (await rig.plan(manifest)).rejection is None
        await rig.apply(define("backup", "command: pg_dumpall"))
        assert (await rig.plan(define("dump", "command: pg_dumpall"))).rejection is None
        assert (await rig.plan(renamed)).rejection.code == "volume_in_use"
        await rig.apply(define("db", "deploy: {replicas: 0}"))
        assert (await rig.plan(renamed)).rejection is None


async def test_servers_of_one_file_can_be_deployed_separately(tmp_path):
    server = "{image: redis, volumes: ['data:/data']}"
    manifest = stack_manifest(f"services: {{a: {server}, b: {server}}}\nvolumes: {{data: {{}}}}")
    async with plan_rig(tmp_path) as rig:
        for name in "ab":
            await rig.apply(replace(manifest, policies=replace(manifest.policies, only=(name,))))
        assert len(rig.snapshot.services) == 2


async def test_ambiguous_data_requires_a_choice(tmp_path):
    source = MountSource(name="shop_data", is_path=False, services=("db",))
    manifest = replace(
        project_manifest("{services: {db: {image: postgres, volumes: ['data:/d']}}, volumes: {data: {}}}"),
        data=DataRequirements(project="shop", directory="/shop", sources=(source,), constraints={"db": ()}),
    )
    found = {"shop_data": HostPathInfo(kind="folder", size=1)}
    async with plan_rig(tmp_path, Node(id="n1"), Node(id="n2")) as rig:
        rig.locations.reports = [
            NodeDataReport(
                id=name, name=name, is_free=True, fits=("db",), found=found, volumes=("shop_data",)
            )
            for name in ("n1", "n2")
        ]
        (confirmation,) = (await rig.plan(manifest)).confirmations
        assert (confirmation.code, confirmation.choices) == ("ambiguous_data", ("n1", "n2"))
        response = await rig.try_apply(manifest, confirmations=("ambiguous_data",))
        assert response.body["code"] == "confirmation_required"
        assert (await rig.plan(manifest, choices={"shop_data": "n3"})).rejection.code == "data_not_on_node"
        await rig.apply(manifest, choices={"shop_data": "n2"})
        assert rig.snapshot.volumes["shop_data"].primary_node == "n2"


async def test_new_directory_is_created_only_by_apply(tmp_path):
    source = MountSource(name="/srv/data", is_path=True, services=("db",))
    manifest = replace(
        project_manifest("services: {db: {image: postgres, volumes: ['/srv/data:/d']}}"),
        data=DataRequirements(project="shop", directory="/shop", sources=(source,), constraints={"db": ()}),
    )
    paths = {"/srv/data": HostPathInfo(), "/srv": HostPathInfo(kind="folder")}
    async with plan_rig(tmp_path, Node(id="n1")) as rig:
        rig.locations.reports = [NodeDataReport(id="n1", name="n1", is_free=True, fits=("db",), paths=paths)]
        assert (await rig.plan(manifest)).placement.directories == {"/srv/data": "n1"}
        assert not rig.locations.directories
        await rig.apply(manifest)
        assert rig.locations.directories == [("n1", "/srv/data")]
        assert rig.snapshot.volumes["/srv/data"].primary_node == "n1"
        assert not (await rig.plan(manifest)).has_changes


# -- rejections ----------------------------------------------------------------------------------------------
@pytest.mark.parametrize("kind", ["network", "secret", "config"])
async def test_missing_external_object(tmp_path, kind):
    text = f"{{services: {{web: {{image: app, {kind}s: [x]}}}}, {kind}s: {{x: {{external: true}}}}}}"
    async with plan_rig(tmp_path) as rig:
        rejection = (await rig.plan(stack_manifest(text))).rejection
        assert (rejection.code, rejection.details) == ("external_not_found", {"kind": kind, "name": "x"})


def malformed_copies(value):
    """Yield copies of a JSON value with one part removed, or replaced by a value of another type."""
    yield from (None, [1])
    keys = value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ()
    for key in keys:
        without = copy.copy(value)
        del without[key]
        yield without
        for part in malformed_copies(value[key]):
            changed = copy.copy(value)
            changed[key] = part
            yield changed


@pytest.mark.slow
async def test_malformed_service_never_crashes_the_planner(tmp_path):
    text = """
    services:
      web: {image: app, ports: [{target: 80, published: 80, mode: host}], secrets: [key], volumes: ['data:/d'], deploy: {resources: {limits: {memory: 1g}}}}
    secrets: {key: {file: ./key}}
    volumes: {data: {}}
    """
    manifest = stack_manifest(text, files={"key": b"k"}, resolve_image="never", keep_replicas=True)
    manifest = with_file(manifest, text="services: {}")
    (service,) = manifest.objects.services
    rejected = set()
    async with plan_rig(tmp_path) as rig:
        for _ in ("create", "update"):
            for body in filter(lambda body: isinstance(body, dict), malformed_copies(service.body)):
                objects = replace(manifest.objects, services=(replace(service, body=body),))
                plan = await rig.deployer.plan(PlanRequest(manifest=replace(manifest, objects=objects)))
                rejected.add(plan.rejection and plan.rejection.code)
            await rig.apply(manifest)
    assert "invalid_manifest" in rejected


async def test_credentials_must_be_base64(tmp_path):
    async with plan_rig(tmp_path) as rig:
        plan = await rig.plan(replace(shop(), registry_auth={"web": "two\nlines"}))
        assert plan.rejection.code == "invalid_manifest"
        assert not rig.engine.lookups


async def test_a_job_is_marked_as_unrepeatable_only_when_it_runs_anyway(tmp_path):
    def with_job(definition):
        return project_manifest(f"services: {{setup: {{{definition}, deploy: {{mode: replicated-job}}}}}}")

    async with plan_rig(tmp_path) as rig:
        await rig.apply(with_job("image: app"))
        assert not (await rig.plan(with_job("image: app, restart: 'no'"))).has_changes
        assert NO_RESTART_LABEL not in rig.service("setup").spec.labels
        await rig.apply(with_job("image: app, restart: 'no', command: migrate"))
        assert NO_RESTART_LABEL in rig.service("setup").spec.labels
        assert not (await rig.plan(with_job("image: app, command: migrate"))).has_changes
