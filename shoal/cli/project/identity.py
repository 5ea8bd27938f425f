"""Detect name collisions between a local project and a deployed one.

Project names default to the directory name and are cluster-wide, so `blog/docker` could replace `wiki/docker`
and write to its volumes. However, one project is often deployed from several places, such as a laptop, a
server and CI. Only clear differences are therefore flagged, and explicit names are never checked.
"""

import os
import socket
from collections.abc import Mapping, Set

from shoal.cli.prompts import confirm_destructive_action
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.deploy.apply import fetch_last_deploy
from shoal.deploy.deployed import fetch_deployed_project
from shoal.deploy.git_query import (
    ask_git,
    get_label,
)
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import join_names
from stack_specs.compose.project import Project
from stack_specs.names import NAMESPACE_LABEL, STACK_IMAGE_LABEL


def confirm_same_project(session: Session, project: Project) -> None:
    """Prompt before changing a different project with the same name. Raises CliError unless confirmed."""
    if not project.is_name_inferred:
        return
    name = project.model.name
    last_deploy = fetch_last_deploy(session, name)
    if is_other_project(session, project, last_deploy):
        source = last_deploy.get("Directory") or last_deploy.get("Author")
        deployed_from = f", deployed from {escape_control_chars(source)}" if source else ""
        confirm_destructive_action(
            session,
            f"project name {name} is already used by a different project{deployed_from}. To keep both, "
            "choose another name with -p NAME",
            "Modify the deployed project and its data instead?",
            non_interactive_hint=f"to modify the deployed project, use -p {name}",
            accepts_yes=False,
        )


def warn_if_renamed(session: Session, project: Project, *, is_name_given: bool) -> None:
    """Warn if a new project is a deployed one under another name, because it would start on empty volumes.

    A staging copy is legitimate, so this is no error, and a name from -p isn't checked.
    """
    if is_name_given:
        return
    name, keys = project.model.name, {*project.model.services}
    deployed: dict[str, set[str]] = {}
    for service in session.client.list("/services", {"label": [NAMESPACE_LABEL]}):
        owner = service["Spec"]["Labels"].get(NAMESPACE_LABEL, "")
        deployed.setdefault(owner, set()).add(service["Spec"]["Name"].removeprefix(f"{owner}_"))
    for other in () if name in deployed else sorted(deployed):
        if deployed[other] & keys and _has_same_directory(session, project, other):
            records = session.client.list("/shoal/volumes")
            volumes = sorted(row["Name"] for row in records if row.get("Project") == other)
            data = f", without the data in {join_names(volumes)}" if volumes else ""
            session.warn(
                escape_control_chars(
                    f"! These files are already deployed as project {other}. Project {name} is a second "
                    f"copy{data}. To update {other} instead, use -p {other}"
                )
            )


def _has_same_directory(session: Session, project: Project, other: str) -> bool:
    """Return True if `other` was deployed from the project's directory, even if that has been renamed."""
    last_deploy = fetch_last_deploy(session, other) or {}
    host, _, path = str(last_deploy.get("Directory") or "").partition(":")
    if host != socket.gethostname() or os.path.exists(path):
        return path == project.directory
    return not is_other_project(session, project, last_deploy, name=other)


def is_other_project(session: Session, project: Project, last_deploy: Json, *, name: str = "") -> bool:
    """Return True if the deployed project is clearly different from the local one. `name` selects another.

    The same path, on any machine, is the same project. Another local directory that still has YAML files is a
    different one, unless it is a symlink or the same place in another clone. Otherwise, the services decide.
    """
    if last_deploy is None:
        return False
    host, _, path = str(last_deploy.get("Directory") or "").partition(":")
    if path == project.directory:
        return False
    if host == socket.gethostname() and _has_yaml_files(path):
        return not _is_same_source(path, project.directory)
    deployed = {
        key: _get_image_basename((service["Spec"].get("Labels") or {}).get(STACK_IMAGE_LABEL, ""))
        for key, service in fetch_deployed_project(session, name or project.model.name).services.items()
    }
    services = {**project.disabled, **project.model.services}
    local = {name: _get_image_basename(service.image) for name, service in services.items()}
    built = {name for name, service in services.items() if service.build is not None}
    return are_unrelated_projects(deployed, local, built, from_other_directory=bool(path))


def are_unrelated_projects(
    deployed: Mapping[str, str], local: Mapping[str, str], built: Set[str], *, from_other_directory: bool
) -> bool:
    """Return True if two projects share few services, compared by name and image repository.

    Local services in `built` match by name alone. Unless `from_other_directory` is set, the files may just
    have been edited, so any shared service name counts as a match.
    """
    common = deployed.keys() & local.keys()
    if not deployed or not from_other_directory:
        return bool(deployed) and not common
    same = [name for name in common if name in built or deployed[name] == local[name]]
    return 2 * len(same) <= min(len(deployed), len(local))


def _get_image_basename(image: str) -> str:
    """Return an image's name without registry, tag and digest."""
    return image.partition("@")[0].rpartition("/")[2].partition(":")[0]


def _has_yaml_files(directory: str) -> bool:
    try:
        return any(name.endswith((".yaml", ".yml")) for name in os.listdir(directory))
    except OSError:
        return False


def _is_same_source(first: str, second: str) -> bool:
    """Return True if the paths are the same directory, or the same location in two clones of a repository."""
    if os.path.samefile(first, second):
        return True
    return not _read_git_sources(first).isdisjoint(_read_git_sources(second))


def _read_git_sources(directory: str) -> set[tuple[str, str]]:
    """Return (repository, path in it) for the directory's own Git repository and for its origin."""
    repository = _read_git(directory, "rev-parse", "--git-common-dir")
    if not repository:
        return set()
    locations = (os.path.join(directory, repository), _read_git(directory, "config", "remote.origin.url"))
    prefix = _read_git(directory, "rev-parse", "--show-prefix")
    return {
        (os.path.realpath(location).removesuffix("/.git") if os.path.isabs(location) else location, prefix)
        for location in locations
        if location
    }


def _read_git(directory: str, *args: str) -> str:
    """Without an answer, the directories count as different projects, so the user is asked."""
    return os.fsdecode(get_label(ask_git(directory, *args))).rstrip("\n")
