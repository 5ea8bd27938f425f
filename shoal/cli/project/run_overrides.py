"""Applies the variables, ports and volumes on the command line of `project run` to its service.

They use the parsers of the Compose file, so that a flag means what the corresponding key means.
"""

import os
from collections.abc import Callable, Sequence
from functools import partial

from msgspec.structs import replace

from shoal.cli.session import Session
from shoal.client.all_nodes import query_all_nodes
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import Flags
from shoal.client.util.cwd import get_working_directory
from shoal.client.util.files import read_file
from shoal.deploy.project.mount_sources import get_local_node_id
from shoal_common.api.services.spec_size import check_port_count
from stack_specs.compose.dotenv import parse_dotenv
from stack_specs.compose.files import chain_env
from stack_specs.compose.interpolation import UnsetVariables
from stack_specs.compose.model import Deploy, Mount, Port, Service, Volume
from stack_specs.compose.model_codec import decode_struct
from stack_specs.compose.mounts import parse_mount
from stack_specs.compose.normalizing import resolve_assignments
from stack_specs.compose.paths import BaseDirectory
from stack_specs.compose.ports import count_ports, parse_ports
from stack_specs.compose.project import Project
from stack_specs.compose.swarm.mounts import convert_mount
from stack_specs.syntax.limits import SizeBudget


def _parse_flag[T](flags: Flags, name: str, parse: Callable[[str], T]) -> list[T]:
    try:
        return [parse(text) for text in flags.get_list(name)]
    except ValueError as error:
        raise CliError(f"--{name}: {error}") from error


def read_variables(session: Session, project: Project, flags: Flags) -> list[str]:
    """Return NAME=VALUE for --env and --env-from-file. As in Compose, --env wins, and then the first file."""
    variables = resolve_assignments(flags.get_list("env"), project.environment)
    unset = UnsetVariables({})
    for path in flags.get_list("env-from-file"):
        lookup, warn = chain_env(variables, project.environment).get, partial(unset.add_in_file, path)
        try:
            variables = parse_dotenv(read_file(path), lookup, {}, warn, SizeBudget()) | variables
        except ValueError as error:
            raise CliError(f"{path}, {error}") from error
    for warning in unset.format_warnings():
        session.warn(f"WARNING: {warning}")
    return [f"{name}={value}" for name, value in variables.items()]


def read_ports(flags: Flags) -> list[Port]:
    if "publish" in flags and flags.is_enabled("service-ports"):
        raise CliError("--service-ports and --publish cannot be used together")
    try:
        check_port_count(sum(map(count_ports, flags.get_list("publish"))))
    except ValueError as error:
        raise CliError(f"--publish: {error}") from error
    return [
        decode_struct(Port, port) for ports in _parse_flag(flags, "publish", parse_ports) for port in ports
    ]


def read_mounts(flags: Flags) -> list[Mount]:
    """Parse --volume. The last mount of a target wins."""
    mounts = (decode_struct(Mount, mount) for mount in _parse_flag(flags, "volume", parse_mount))
    return [*{mount.target: mount for mount in mounts}.values()]


def replace_service(project: Project, name: str, service: Service) -> Project:
    return replace(project, model=replace(project.model, services={**project.model.services, name: service}))


def add_mounts(
    session: Session, project: Project, name: str, mounts: Sequence[Mount]
) -> tuple[Project, list[Json]]:
    """Return the project with the mounts that need planning, and the other mounts in API format.

    The cluster must not remember an anonymous volume or a path on the client's own node as project data.
    """
    service, volumes = project.model.services[name], dict(project.model.volumes)
    relative_binds = dict(project.relative_binds)
    node_id = get_local_node_id(session) if any(mount.type == "bind" for mount in mounts) else ""
    cwd = BaseDirectory(get_working_directory(session.env), session.env.get("HOME", "/"))
    planned = [own for own in service.volumes if all(own.target != mount.target for mount in mounts)]
    direct: list[Json] = []
    for mount in mounts:
        if not mount.source:
            direct.append({"Type": "volume", "Target": mount.target})
        elif mount.type == "volume":
            planned.append(
                replace(mount, source=_declare_volume(session, project.model.name, volumes, mount.source))
            )
        elif node_id:
            body: Json = convert_mount(
                project.model, name, replace(mount, source=cwd.absolute(mount.source)), ()
            )
            if not os.path.lexists(body["Source"]):
                body.setdefault("BindOptions", {})["CreateMountpoint"] = True
            direct.append(body)
        else:
            source = os.path.normpath(cwd.absolute(mount.source))
            if not os.path.isabs(mount.source):
                relative_binds.setdefault(source, "")
            if not mount.read_only:
                session.warn(
                    f"WARNING: this computer is not a node, so files written to {mount.target} stay in the "
                    "cluster. To receive a result, write it to standard output"
                )
            planned.append(replace(mount, source=source))
    if node_id:
        deploy = service.deploy or Deploy()
        constraints = [*deploy.placement.constraints, f"node.id=={node_id}"]
        placement = replace(deploy.placement, constraints=constraints)
        service = replace(service, deploy=replace(deploy, placement=placement))
    project = replace(project, model=replace(project.model, volumes=volumes), relative_binds=relative_binds)
    return replace_service(project, name, replace(service, volumes=planned)), direct


def _declare_volume(session: Session, project: str, volumes: dict[str, Volume], name: str) -> str:
    """Return the volume's key. One that the project lacks is added as external, so `down -v` keeps it."""
    if name in volumes:
        return name
    if key := next((key for key, volume in volumes.items() if volume.name == name), ""):
        return key
    listed = (
        volume for _, reply in query_all_nodes(session, "/volumes") for volume in reply.get("Volumes") or ()
    )
    existing = {volume["Name"] for volume in listed}
    if f"{project}_{name}" in existing:
        session.warn(
            f"WARNING: --volume {name} is not the project's volume, because this service does not use that "
            f"one. To mount the project's data, specify {project}_{name}"
        )
    if name not in existing:
        if session.is_partial:
            raise CliError(f"volume {name} may be on a node that did not respond, so it was not created")
        try:
            session.client.post("/volumes/create", {"Name": name})
        except ApiError as error:
            # A member's volume is created with its container, if the name is the team's.
            if not error.has_code("permission_denied"):
                raise
    volumes[name] = Volume(name=name, external=True)
    return name
