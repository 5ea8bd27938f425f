"""Converts a project to the same requests as `stack deploy`, so that both share the deployment code."""

from collections.abc import Mapping

import msgspec

from shoal_common.api.images.image_gc import normalize_image_name
from shoal_common.api.images.images import has_build_tag
from stack_specs.compose.model import Deploy, Model, Mount, Service
from stack_specs.compose.ports import parse_published_port
from stack_specs.compose.project import Project
from stack_specs.compose.swarm.hooks import add_rerun_labels, convert_hooks
from stack_specs.compose.swarm.host_paths import EMBEDDED_MOUNT, EmbeddedFile
from stack_specs.compose.swarm.mounts import convert_mounts, iter_mounts
from stack_specs.compose.swarm.names import with_valid_names
from stack_specs.compose.swarm.resources import (
    FileReader,
    config_requests,
    embedded_file_request,
    external_networks,
    list_lan_macs,
    network_requests,
    secret_requests,
)
from stack_specs.compose.swarm.service import (
    build_extension_options,
    build_service_spec,
    is_always_pulled,
)
from stack_specs.compose.swarm.sidecars import flatten_sidecars
from stack_specs.compose.swarm.unsupported_keys import host_network_notes, network_notes, service_notes
from stack_specs.conversion.convert import ConfigRequest, SecretRequest, ServiceRequest, StackRequests
from stack_specs.conversion.plan_note import PlanNote
from stack_specs.conversion.requests import with_in_place_default
from stack_specs.conversion.start_order import sort_by_dependencies
from stack_specs.errors import FieldError
from stack_specs.options.service_options import parse_x_shoal
from stack_specs.syntax.yaml_scalars import Json, as_mapping

EmbeddedFiles = dict[str, ConfigRequest | SecretRequest]
"""Files embedded as configs or secrets, by name."""


class ConversionContext(msgspec.Struct, frozen=True, kw_only=True):
    """Inputs that the client gathers before the conversion."""

    files: Mapping[tuple[str, str], EmbeddedFile] = {}
    """The files of the embedded mounts, by service and target."""
    read_file: FileReader
    """Reads the source file of a config or secret."""
    images: Mapping[str, str] = {}
    """Images that were built, by service."""


class ConvertedProject(msgspec.Struct, frozen=True, kw_only=True):
    """A project's API requests, with notes on behavior that differs on a swarm."""

    requests: StackRequests
    notes: tuple[PlanNote, ...]


def convert_project(project: Project, context: ConversionContext) -> ConvertedProject:
    """Convert a project to API requests. Raises StackError with the file and line."""
    try:
        model = with_valid_names(flatten_sidecars(project.model))
        return _convert_project(msgspec.structs.replace(project, model=model), context)
    except FieldError as error:
        raise project.locate_error(error) from error


def _convert_project(project: Project, context: ConversionContext) -> ConvertedProject:
    model = project.model
    notes = [note for key, network in model.networks.items() for note in network_notes(key, network)]
    embedded: EmbeddedFiles = {}
    requests = {}
    for name, service in model.services.items():
        notes += service_notes(model, name, service)
        notes += host_network_notes(model, name, service)
        notes += _port_notes(name, service)
        requests[name] = _convert_service(project, name, service, context, embedded)
    dependencies = {
        name: {other: "" for other in service.depends_on if other in model.services}
        for name, service in model.services.items()
    }
    embedded_secrets = [request for request in embedded.values() if isinstance(request, SecretRequest)]
    embedded_configs = [request for request in embedded.values() if isinstance(request, ConfigRequest)]
    configs = (*config_requests(project, context.read_file), *embedded_configs)
    # Needs the configs, because a job reruns when a mounted file changes.
    requests = add_rerun_labels(model, requests, configs)
    return ConvertedProject(
        requests=StackRequests(
            external_networks=external_networks(model),
            networks=tuple(network_requests(model)),
            secrets=(*secret_requests(project, context.read_file), *embedded_secrets),
            configs=configs,
            services=tuple(requests[name] for name in sort_by_dependencies(dependencies)),
            warnings=project.warnings,
        ),
        notes=tuple(notes),
    )


def _port_notes(name: str, service: Service) -> list[PlanNote]:
    path = ("services", name, "ports")
    return [
        PlanNote(
            path=path,
            text=(
                f"cannot publish range {port.published} for a single container port; using "
                f"{parse_published_port(port.published)}"
            ),
        )
        for port in service.ports
        if "-" in port.published
    ]


def _convert_service(
    project: Project, name: str, service: Service, context: ConversionContext, embedded: EmbeddedFiles
) -> ServiceRequest:
    """Build the request for a service, and add its embedded files to `embedded`."""
    model = project.model
    service = msgspec.structs.replace(service, image=context.images.get(name) or service.image)
    service = msgspec.structs.replace(
        service, volumes=[_pin_mounted_build(model, mount, context.images) for mount in service.volumes]
    )
    if not service.image:
        raise FieldError(("services", name), "no image or build specified", "add `image:` or `build:`")
    files: list[Mapping[str, Json]] = []
    targets = set[str]()
    for owner, mount in iter_mounts(model, name):
        if mount.type == EMBEDDED_MOUNT and mount.target not in targets:
            files.append(_embed_file(project, mount, context.files[owner, mount.target], embedded))
        targets.add(mount.target)
    extensions = {**convert_hooks(model, name, service), **build_extension_options(model, name, service)}
    _check_options(name, service, extensions)
    # This error is never raised. It only serves to look up the service's file and line.
    location = project.locate_error(FieldError(("services", name), ""))
    request = ServiceRequest(
        name=f"{model.name}_{name}",
        body=build_service_spec(
            model,
            name,
            service,
            mounts=[*convert_mounts(model, name, service)],
            files=files,
        ),
        stack_name=name,
        image=service.image,
        extensions=extensions,
        file=location.file or "",
        line=location.line,
        lan_macs=list_lan_macs(model, service),
        always_pull=service.build is None and is_always_pulled(service),
        omits_restart=not service.restart and (service.deploy or Deploy()).restart_policy is None,
    )
    return with_in_place_default(request) if files and not (service.configs or service.secrets) else request


def _check_options(name: str, service: Service, options: Mapping[str, Json]) -> None:
    """Raise FieldError for an invalid option, at the service's own key if it was derived from one."""
    try:
        parse_x_shoal(options, ())
    except FieldError as error:
        is_explicit = error.path[0] in as_mapping(service.extensions.get("x-shoal"))
        section = ("x-shoal",) if is_explicit else ()
        raise FieldError(("services", name, *section, *error.path), error.problem, error.remedy) from error


def _pin_mounted_build(model: Model, mount: Mount, builds: Mapping[str, str]) -> Mount:
    """Mount another service's build by its build tag, so that a new build replaces the containers."""
    for name, service in model.services.items() if mount.type == "image" else ():
        image = normalize_image_name(service.image or f"{model.name}-{name}")
        if has_build_tag(builds.get(name, "")) and normalize_image_name(mount.source) == image:
            return msgspec.structs.replace(mount, source=builds[name])
    return mount


def _embed_file(
    project: Project, mount: Mount, info: EmbeddedFile, embedded: EmbeddedFiles
) -> Mapping[str, Json]:
    """Embed a mounted file as a config or secret, and return the service's reference to it."""
    embedded[info.name] = embedded_file_request(
        project.model.name, info.name, info.data, is_private=info.is_private
    )
    file: dict[str, Json] = {
        "Name": mount.target,
        "UID": str(info.uid),
        "GID": str(info.gid),
        "Mode": info.mode,
    }
    kind = "Secret" if info.is_private else "Config"
    return {"File": file, f"{kind}ID": "", f"{kind}Name": info.name}
