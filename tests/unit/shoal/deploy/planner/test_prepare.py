"""The promise: deploying the same file again sends what the service has already, so no manager sees a reason
to restart its tasks.
"""

from typing import Any, cast

from shoal.cli.commands.stacks.stack_deploy import format_variables_hint
from shoal.deploy.manifest import Manifest, Policies
from shoal.deploy.planner.existing import ExistingStack
from shoal.deploy.planner.images import ImageLookups
from shoal.deploy.planner.prepare import prepare_stack
from stack_specs.conversion import convert
from stack_specs.loading import loader
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")


class Daemon:
    def list(self, path: str, filters: object = None) -> list[Any]:
        return []

    def get(self, path: str, query: object = None) -> Any:
        """The stack `t` belongs to a team with default limits."""
        assert query == {"stack": "t"}
        return {"DefaultLimits": {"NanoCPUs": 5, "MemoryBytes": 7}}


def prepare(plan, service, resolve_image="never"):
    manifest = Manifest(stack="t", objects=plan, policies=Policies(resolve_image=resolve_image))
    existing = ExistingStack({}, {}, {}, {"t_web": service}, {})
    return prepare_stack(Daemon(), manifest, existing, ImageLookups(Daemon(), {}))


def test_ports_keep_the_order_in_which_the_service_has_them() -> None:
    """Another client may have sorted those that are published alike in another way."""
    files = {"/f": b"services: {web: {image: x, ports: ['80', '81', '82']}}"}
    plan = convert.build_stack_requests(
        loader.load(["/f"], env={}, read=files.__getitem__, working_dir="/"), name="t", read=files.__getitem__
    )
    (request,) = plan.services
    first, *others = cast("dict[str, Any]", request.body["EndpointSpec"])["Ports"]
    for kept, sent in (([*others, first], [*others, first]), (others, [first, *others])):
        service = {"Spec": {**request.body, "EndpointSpec": {"Ports": kept}}}
        prepared = prepare(plan, service)
        assert cast("dict[str, Any]", prepared.plan.services[0].body["EndpointSpec"])["Ports"] == sent


def test_default_limits_of_a_team_stay_though_the_file_names_none() -> None:
    files = {"/f": b"services: {web: {image: x, deploy: {resources: {reservations: {memory: 9b}}}}}"}
    plan = convert.build_stack_requests(
        loader.load(["/f"], env={}, read=files.__getitem__, working_dir="/"), name="t", read=files.__getitem__
    )
    (request,) = plan.services
    has = {"Limits": {"NanoCPUs": 5, "MemoryBytes": 9}, "Reservations": {"MemoryBytes": 9}}
    template = {**cast("dict[str, Any]", request.body["TaskTemplate"]), "Resources": has}
    service = {"Spec": {**request.body, "TaskTemplate": template}}
    prepared = prepare(plan, service)
    sent = cast("dict[str, Any]", prepared.plan.services[0].body["TaskTemplate"])
    assert sent["Resources"] == has


def test_an_image_that_stays_keeps_its_platforms() -> None:
    """A spec without them seems to be another one, and a job runs again for that."""
    files = {"/f": b"services: {web: {image: x}}"}
    plan = convert.build_stack_requests(
        loader.load(["/f"], env={}, read=files.__getitem__, working_dir="/"), name="t", read=files.__getitem__
    )
    (request,) = plan.services
    template = cast("dict[str, Any]", request.body["TaskTemplate"])
    found = {
        "ContainerSpec": {**template["ContainerSpec"], "Image": "x:latest@sha256:1"},
        "Placement": {"Platforms": [{"Architecture": "amd64", "OS": "linux"}]},
    }
    service = {"Spec": {**request.body, "TaskTemplate": {**template, **found}}}
    prepared = prepare(plan, service, "changed")
    sent = cast("dict[str, Any]", prepared.plan.services[0].body["TaskTemplate"])
    assert {key: sent[key] for key in found} == found


def test_the_file_of_a_stack_comes_with_the_variables_that_it_was_deployed_with() -> None:
    said = format_variables_hint({"COLOR": "dark green", "PASSWORD": None})
    GOLDEN.check("stack file: variables to set", said)
