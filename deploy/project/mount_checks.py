"""Rejects bind mounts that would show containers other files than Docker Compose does.

- A path outside the project directory is not uploaded. If the client resolved it, as in `../data`, it means
  nothing on a node, and differs in the next checkout.
- Each directory that becomes a volume gets its own, named after its path. Nested directories would stop
  sharing files, and directories with similar paths would start to.

Mounts that already have data in the cluster get a note instead, so that their project remains deployable.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from functools import cached_property
from itertools import combinations, permutations
from shlex import quote
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from client.connection.client import Json
from client.context import ClientContext
from client.errors import ApiError
from cluster.api.project_data import NodeDataReport
from cluster.api.sticky_paths import is_subpath
from cluster.api.system_paths import is_system_path
from compose_specs.model import Mount
from compose_specs.project import Project
from compose_specs.swarm.host_paths import bind_mounts, normalize_bind_sources
from deploy.apply import fetch_last_deploy
from deploy.project import directory_upload
from deploy.project.deployed import format_project_location, list_project_services
from deploy.project.mount_sources import get_local_node_id
from deploy.stack_source import InvalidStackError, find_used_variables
from stack_specs.errors import FieldError, KeyPath
from stack_specs.plan_note import PlanNote


class _Bind(NamedTuple):
    """A service's bind mount."""

    service: str
    mount: Mount
    real_source: str
    """The source without symlinks."""
    label: str
    """The source relative to the project directory."""

    @property
    def key(self) -> KeyPath:
        return ("services", self.service, "volumes")


class _Cluster:
    """The project's state in the cluster. Fetched on demand, because most projects need none of it."""

    def __init__(self, context: ClientContext, project: Project, *, is_local: bool) -> None:
        self._context, self._project, self.is_local = context, project, is_local

    @cached_property
    def local_node_id(self) -> str:
        return get_local_node_id(self._context) if self.is_local else ""

    @cached_property
    def last_deploy(self) -> Json:
        return fetch_last_deploy(self._context, self._project.model.name) or {}

    @cached_property
    def _mounts(self) -> Mapping[tuple[str, str], Json]:
        name = self._project.model.name
        return {
            (service["Spec"]["Name"].removeprefix(f"{name}_"), mount["Target"]): mount
            for service in list_project_services(self._context, name)
            for mount in service["Spec"]["TaskTemplate"]["ContainerSpec"].get("Mounts") or ()
        }

    @cached_property
    def _volumes(self) -> list[Json]:
        return self._context.client.list("/shoal/volumes")

    @cached_property
    def _volume_names(self) -> Mapping[str, str]:
        return directory_upload.select_directory_volumes(self._project, self._volumes, self.local_node_id)

    def fetch_deployed_source(self, bind: _Bind, kind: str) -> str:
        """Return what the deployed service mounts at the same target, if that mount is of type `kind`."""
        mount = self._mounts.get((bind.service, bind.mount.target))
        return str(mount.get("Source", "")) if mount and mount["Type"] == kind else ""

    def fetch_volume_name(self, bind: _Bind) -> str:
        """Return the volume that replaces the directory, or an empty string if it remains a host path."""
        return (
            "" if self.fetch_deployed_source(bind, "bind") else self._volume_names.get(bind.mount.source, "")
        )

    def is_deployed(self, bind: _Bind) -> bool:
        if volume := self.fetch_deployed_source(bind, "volume"):
            return volume == self.fetch_volume_name(bind)
        return (bind.service, bind.mount.target) in self._mounts

    def is_stored(self, bind: _Bind) -> bool:
        """Return True if the mount is deployed, or `down` has left its data."""
        name = self.fetch_volume_name(bind) or bind.mount.source
        return self.is_deployed(bind) or any(
            volume["Name"] == name and volume.get("HasData") for volume in self._volumes
        )

    def query_path(self, path: str) -> list[NodeDataReport]:
        try:
            reports = self._context.client.post("/shoal/data", {"Paths": [path]})
        except ApiError as error:
            if error.status != 403:
                raise
            return []  # team members cannot mount host paths
        return msgspec.convert(reports, list[NodeDataReport])


def check_mounts(context: ClientContext, project: Project, *, is_local: bool = True) -> list[PlanNote]:
    """Raise InvalidStackError for a new unsafe mount, and return notes about the existing ones.

    `is_local` is False if the project directory is temporary, as in the console and GitOps.
    """
    # Include unselected services, which share data with the selected ones.
    services = {
        name: normalize_bind_sources(service)
        for name, service in {**project.model.services, **project.disabled}.items()
    }
    project = replace(project, model=replace(project.model, services=services))
    cluster = _Cluster(context, project, is_local=is_local)
    names = directory_upload.get_directory_volume_names(project)
    binds = [
        _Bind(name, mount, os.path.realpath(mount.source), _format_relative(mount.source, project))
        for name, service in services.items()
        for mount in bind_mounts(service)
    ]
    directories = [
        bind for bind in binds if bind.mount.source in names and not os.path.isfile(bind.real_source)
    ]
    notes: list[PlanNote] = []
    try:
        for bind in binds:
            if bind.mount.source not in names and bind.service not in project.disabled:
                notes += _check_outside_path(cluster, project, bind)
        for first, second in combinations(directories, 2):
            if names[first.mount.source] == names[second.mount.source]:
                notes += _check_same_volume(cluster, project, first, second)
        for outer, inner in permutations(directories, 2):
            if names[outer.mount.source] != names[inner.mount.source]:
                notes += _check_separate_volumes(cluster, project, outer, inner)
    except FieldError as error:
        raise InvalidStackError(project.locate_error(error)) from error
    return [*{note.text: note for note in notes}.values()]


def _format_relative(path: str, project: Project) -> str:
    relative = os.path.relpath(path, project.directory)
    return relative if relative.partition("/")[0] in (".", "..") else f"./{relative}"


# -- paths outside the project directory ---------------------------------------------------------------------
def _check_outside_path(cluster: _Cluster, project: Project, bind: _Bind) -> Iterator[PlanNote]:
    source, text = bind.mount.source, project.source_text()
    if source not in project.relative_binds and (source in text or is_system_path(source)):
        return
    is_foreign = _is_client_path(project, source, is_local=cluster.is_local) and not cluster.local_node_id
    deployed = cluster.fetch_deployed_source(bind, "bind")
    name = source if cluster.is_local else bind.label
    if deployed != source:
        if deployed and _would_abandon_data(cluster, project, deployed, source, is_foreign=is_foreign):
            raise FieldError(
                bind.key,
                f"{name} would replace {deployed}, which {bind.service} mounts at {bind.mount.target} on its "
                "node",
                f"to keep that data, change the mount's source to {deployed}. To stop using it, first run "
                f"`shoal down {quote(bind.service)}`",
            )
        if is_foreign and not _is_on_a_node(cluster, source):
            raise FieldError(
                bind.key,
                f"{name} is outside the project directory, so it is not uploaded to the nodes",
                "move it into the project directory, use a named volume, or specify an absolute path on a "
                "node",
            )
    if is_foreign:
        yield PlanNote(
            path=bind.key,
            text=f"{source} is a path on a node, and is not uploaded. To deploy from other computers, "
            "specify it as an absolute path",
        )


def _is_client_path(project: Project, source: str, *, is_local: bool) -> bool:
    """Return True if the path depends on the location of the checkout or on the user's home directory."""
    if source in project.relative_binds:
        return True
    used, environment = find_used_variables(project.source_text(), project.environment), project.environment
    if is_local and used.get("HOME") and is_subpath(source, environment["HOME"]):
        return True
    if not used.get("PWD"):
        return False
    relative = os.path.relpath(source, environment["PWD"] or "/")
    return any(f"{variable}/{relative}" in project.source_text() for variable in ("$PWD", "${PWD}"))


def _would_abandon_data(
    cluster: _Cluster, project: Project, deployed: str, source: str, *, is_foreign: bool
) -> bool:
    """Return True if the same mount resolves to another path only because another client deploys it."""
    if os.path.basename(deployed) != os.path.basename(source):
        return False
    if is_foreign:
        return True
    if not cluster.is_local or cluster.last_deploy.get("Directory") == format_project_location(project):
        return False
    # The user may have moved the data together with the project.
    return not any(_has_data(node, source) for node in cluster.query_path(source)) and any(
        node.error or _has_data(node, deployed) for node in cluster.query_path(deployed)
    )


def _is_on_a_node(cluster: _Cluster, path: str) -> bool:
    # A manager has the checkout of a commit only while it is planned.
    return cluster.is_local and any(
        _has_data(node, path) or any(is_subpath(path, home) for home in node.homes)
        for node in cluster.query_path(path)
    )


def _has_data(node: NodeDataReport, path: str) -> bool:
    return path in node.paths and node.paths[path].has_data


# -- directories that become volumes -------------------------------------------------------------------------
def _check_same_volume(
    cluster: _Cluster, project: Project, first: _Bind, second: _Bind
) -> Iterator[PlanNote]:
    """Check two mounts whose paths yield the same volume name."""
    pair = (first, second)
    if first.real_source == second.real_source or all(bind.service in project.disabled for bind in pair):
        return
    uploaded = {*directory_upload.find_uploaded_directories(project)}
    if any(bind.mount.source in uploaded or not cluster.fetch_volume_name(bind) for bind in pair):
        return
    paths, volume = f"{first.label} and {second.label}", cluster.fetch_volume_name(first)
    # The volume does not record its directories, so consult the last file. `down` deletes that file.
    text = cluster.last_deploy.get("Text")
    for bind in reversed(pair):
        is_known = not text or bind.label.removeprefix("./") in text
        if not cluster.is_deployed(bind) and not (is_known and cluster.is_stored(bind)):
            raise FieldError(
                bind.key,
                f"{paths} would share their files, because both would be stored in volume {volume}",
                f"rename {bind.label} so that the paths differ in an ASCII letter or a digit",
            )
    yield PlanNote(path=second.key, text=f"{paths} share their files: both are stored in volume {volume}")


def _check_separate_volumes(
    cluster: _Cluster, project: Project, outer: _Bind, inner: _Bind
) -> Iterator[PlanNote]:
    """Check whether `outer` would miss what is written through `inner`, or the reverse."""
    pair = (outer, inner)
    if not is_subpath(inner.real_source, outer.real_source) or all(bind.mount.read_only for bind in pair):
        return
    subpath = os.path.relpath(inner.real_source, outer.real_source)
    target = os.path.normpath(f"{outer.mount.target}/{subpath}")
    is_covered = any(
        is_subpath(target, mount.target) and not is_subpath(outer.mount.target, mount.target)
        for mount in project.model.services[outer.service].volumes
    )
    if is_covered or not any(map(cluster.fetch_volume_name, pair)):
        return
    if any(bind.service in project.disabled and not cluster.is_deployed(bind) for bind in pair):
        return
    paths = " and ".join(sorted(bind.label for bind in pair))
    if all(map(cluster.is_stored, pair)):
        yield PlanNote(path=inner.key, text=f"{paths} are stored separately and do not share files")
        return
    if subpath == ".":
        hint = f"use {(inner if cluster.is_stored(inner) else outer).label} in both mounts"
    elif cluster.is_stored(outer):
        # Another mount would hide the files that the outer volume already has there.
        hint = f"mount {outer.label} instead of {inner.label}, and use its subdirectory {subpath}"
    else:
        mode = ":ro" if outer.mount.read_only else ""
        hint = f'add "{inner.label}:{target}{mode}" to the volumes of {outer.service}'
        if mode and not os.path.isdir(inner.real_source):  # the engine cannot create the mount point
            hint = f"create {inner.label}, and {hint}"
    raise FieldError(inner.key, f"{paths} would be stored separately and would not share files", hint)
