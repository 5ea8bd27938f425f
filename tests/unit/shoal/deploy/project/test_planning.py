"""The flags of `up` and `run` change a project as they do in Compose, and the services beside it stay."""

from typing import Any

import pytest
from msgspec.structs import replace

from shoal.cli.commands.projects.project_run import make_one_off_transform
from shoal.client.context import ClientContext
from shoal.client.flags.parser import Flags
from shoal.deploy.deployed import DeployedProject
from shoal.deploy.manifest import Policies
from shoal.deploy.project.lifecycle import find_deployed_restart_dependents
from shoal.deploy.project.render import UpOptions, apply_up_options, render_project
from shoal_common.api.services.service_options import OPTIONS
from stack_specs.compose.files import ProjectOptions
from stack_specs.compose.project import Project
from stack_specs.compose.swarm.project import ConversionContext, convert_project
from stack_specs.conversion.convert import ServiceRequest
from stack_specs.names import NAMESPACE_LABEL, STACK_IMAGE_LABEL
from tests.unit.stack_specs.compose.compose_projects import project

SHOP = """
services:
  web: {image: nginx, depends_on: {db: {condition: service_started}, setup: {condition: service_completed_successfully}}}
  db: {image: postgres}
  setup: {image: nginx}
"""


def test_scale_replaces_the_number_of_the_file() -> None:
    service = apply_up_options(project(SHOP), {"web": 3}).model.services["web"]
    assert service.deploy is not None
    assert service.deploy.replicas == 3


def test_a_service_restarts_after_new_containers_of_another_if_it_asks_for_that() -> None:
    shop = project("""
services:
  api: {image: nginx, depends_on: {db: {condition: service_healthy, restart: true}}}
  web: {image: nginx, depends_on: {db: {condition: service_started}, api: {condition: service_started, restart: true}}}
  db: {image: postgres}
""")

    # `project restart -p NAME` has no file.
    requests = convert_project(shop, ConversionContext(read_file=str.encode)).requests
    services = {request.stack_name: {"Spec": request.body} for request in requests.services}
    deployed = DeployedProject(shop.model.name, services)
    assert find_deployed_restart_dependents({"db"}, deployed) == ["api"]
    assert find_deployed_restart_dependents({"db", "api"}, deployed) == ["web"]
    assert find_deployed_restart_dependents({"web"}, deployed) == []


def test_a_service_that_another_one_awaits_is_a_job_also_alone() -> None:
    chosen = project(SHOP, choice=ProjectOptions(services=("setup",)))
    service = apply_up_options(chosen, {}).model.services["setup"]
    assert service.deploy is not None
    assert service.deploy.mode == "replicated-job"


def test_a_path_has_one_name_however_it_is_written() -> None:
    pihole = project("services: {dns: {image: pihole, volumes: ['/etc/pihole/:/etc/pihole/']}}")
    (mount,) = apply_up_options(pihole, {}).model.services["dns"].volumes
    assert mount.source == "/etc/pihole"


def request() -> ServiceRequest:
    container = {
        "Image": "nginx",
        "Args": ["serve"],
        "Env": ["A=1", "B=2"],
        "CapabilityDrop": ["NET_ADMIN"],
    }
    template = {"ContainerSpec": container, "Networks": [{"Target": "shop_default", "Aliases": ["web"]}]}
    body: dict[str, Any] = {
        "Name": "shop_web",
        "Labels": {NAMESPACE_LABEL: "shop", STACK_IMAGE_LABEL: "nginx", "traefik.enable": "true"},
        "TaskTemplate": template,
        "Mode": {"Replicated": {"Replicas": 2}},
        "EndpointSpec": {"Ports": [{"TargetPort": 80}]},
        "UpdateConfig": {},
    }
    extensions: dict[str, Any] = {
        "web": {"host": "a.example"},
        "pre_start": [{"args": ["migrate"]}],
        "shm_size": 1,
    }
    return ServiceRequest(
        name="shop_web", body=body, stack_name="web", image="nginx", extensions=extensions, file="", line=None
    )


def test_a_run_has_the_service_s_container_and_none_of_its_traffic() -> None:
    flags = Flags({"user": "app", "cap-add": ["NET_ADMIN"], "label": ["a=b"]})
    run = make_one_off_transform(flags, ["sh", "-c", "ls"], ["B=3"], tty=True)(request())
    body: Any = run.body
    assert run.name.startswith("shop_web-run-")
    assert "traefik.enable" not in body["Labels"]
    assert body["EndpointSpec"] == {"Ports": []}
    assert body["Mode"] == {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}
    assert body["TaskTemplate"]["Networks"] == [{"Target": "shop_default"}]
    assert run.extensions == {"shm_size": 1}
    container = body["TaskTemplate"]["ContainerSpec"]
    assert container["Args"] == ["sh", "-c", "ls"]
    assert container["Env"] == ["A=1", "B=3"]
    assert (container["User"], container["TTY"]) == ("app", True)
    assert (container["CapabilityAdd"], container["CapabilityDrop"]) == (["NET_ADMIN"], [])
    assert container["Labels"] == {
        "a": "b",
        "shoal.start-on-attach": "true",
        "com.docker.compose.project": "shop",
        "com.docker.compose.service": "web",
        "com.docker.compose.oneoff": "True",
    }


def test_unset_variables_are_listed_for_the_planner(tmp_path) -> None:
    text = "services: {db: {image: a, environment: {KEY: $KEY, PORT: '${PORT:-80}', NEW: $NEW}}}"
    context = ClientContext(host=None, tls=None, env={}, config_dir=tmp_path)

    def unset(shop: Project) -> tuple[str, ...]:
        return render_project(context, shop, {}, UpOptions()).manifest.file.unset_variables

    local = replace(project(text, env={"KEY": ""}), directory=str(tmp_path))
    assert unset(local) == ("PORT", "NEW")
    assert unset(replace(local, variable_files=(f"{tmp_path}/.env",))) == ()  # stored for a sync
    (tmp_path / ".env").touch()
    assert unset(local) == ()


@pytest.mark.parametrize("kind", ["secrets", "configs"])
def test_selecting_a_service_selects_only_its_secrets_and_configs(tmp_path, kind):
    shop = project(f"""
services:
  web: {{image: a, {kind}: [session]}}
  db: {{image: a, {kind}: [password]}}
{kind}: {{session: {{file: ./session}}, password: {{file: ./password}}}}
""")
    context = ClientContext(host=None, tls=None, env={}, config_dir=tmp_path)

    def list_names(only):
        options = UpOptions(Policies(only=only))
        manifest = render_project(context, shop, {}, options, str.encode).manifest
        return {request.name for request in getattr(manifest.objects, kind)}

    assert list_names(None) == {"shop_session", "shop_password"}
    assert list_names(("web",)) == {"shop_session"}


@pytest.mark.parametrize("separator", "-_")
def test_one_off_container_inherits_only_applicable_options(separator):
    options = {option.name.replace("-", separator): "x" for option in OPTIONS} | {"privileged": True}
    run = make_one_off_transform(Flags({}), [], tty=False)(replace(request(), extensions=options))
    assert {key.replace("_", "-") for key in run.extensions} == {
        *("companion-of", "depends-on", "devices", "drain-timeout", "gpus", "image-from", "keep-logs"),
        *("egress", "on-disconnect", "post-start", "pre-stop", "privileged", "secret-env", "sticky-paths"),
    }


def test_a_run_publishes_the_service_s_ports_only_if_asked() -> None:
    run = make_one_off_transform(Flags({"service-ports": True}), [], tty=False)(request())
    assert run.body["EndpointSpec"] == {"Ports": [{"TargetPort": 80, "PublishMode": "host"}]}


def test_a_run_without_dependencies_does_not_wait_for_them() -> None:
    dependent = replace(request(), extensions={"depends_on": {"db": {"condition": "service_healthy"}}})
    assert "depends_on" in make_one_off_transform(Flags({}), [], tty=False)(dependent).extensions
    assert not make_one_off_transform(Flags({"no-deps": True}), [], tty=False)(dependent).extensions


def test_one_off_container_inherits_options_from_labels():
    service = request()
    service.body["Labels"] |= {"io.shoal.keep-logs": "off", "io.shoal.web.routes": "a.example=80"}
    labels = make_one_off_transform(Flags({}), [], tty=False)(service).body["Labels"]
    assert [label for label in labels if label.startswith("io.shoal.")] == ["io.shoal.keep-logs"]
