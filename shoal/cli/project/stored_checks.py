"""What a command checks before it builds or deploys with stored variables, on the user's own computer."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.deploy.project.files.sources import Checkout
from shoal.deploy.project.stored_values import StoredView
from shoal.deploy.stack_source import RecordingEnvironment, find_used_variables
from shoal_common.api.stacks.variables import LOCAL_VARIABLES, describe_unreviewed, is_file_key
from shoal_common.api.storage.sticky_paths import is_subpath
from shoal_common.text.humanize import format_names
from shoal_common.text.suggestion import Suggestion
from stack_specs.compose.files import FileReader, parse_env_files
from stack_specs.compose.interpolation import UnsetVariables
from stack_specs.compose.project import Project
from stack_specs.compose.project_loader import read_merged_files
from stack_specs.compose.swarm.host_paths import bind_mounts
from stack_specs.errors import FieldError, StackError
from stack_specs.syntax.limits import SizeBudget
from stack_specs.syntax.yaml_scalars import as_mapping

_MAX_NAMES = 20


def check_stored_values(session: Session, view: StoredView, local: FileReader, project: Project) -> Project:
    """Raise CliError if another source contradicts a stored value, or if a member's needs a review."""
    name = project.model.name
    paths = view.options.env_files or [*filter(None, session.env.get("COMPOSE_ENV_FILES", "").split(","))]
    sources = {"the shell": session.env, ", ".join(paths): _read_variables(paths, local, view.env)}
    for source, values in sources.items():
        if names := view.list_contradictions(project, values):
            keep = f"run `unset {' '.join(names)}`" if values is session.env else "omit the env file"
            override = f"To override it once, deploy with --env {names[0]}=VALUE"
            problem, _, remedies = describe_contradiction(source, names, name, keep).partition("\n")
            if not view.is_named:
                problem += "\nIf you meant another project, select it with -p PROJECT"
            raise CliError(f"{problem}\n{remedies}\n{override}")
    for path in filter(local.is_file, () if paths else view.replaced_paths):
        with suppress(StackError):
            values = _read_variables([path], local, session.env)
            names = [
                k for k, v in values.items() if project.environment.get(k) != v and k not in LOCAL_VARIABLES
            ]
            if names:
                session.warn_once(
                    f"! {os.path.relpath(path, view.cwd)} is not used, because {name} has stored variables. "
                    f"It differs in {format_names(sorted(names), _MAX_NAMES)}"
                )
    for warning in _warn_about_uploads(view, project):
        session.warn_once(warning)
    return require_review(session, project)


def _warn_about_uploads(view: StoredView, project: Project) -> Iterator[str]:
    """A mounted directory is uploaded as it is in the checkout, whose files may be another project's."""
    mounts = [mount for service in project.model.services.values() for mount in bind_mounts(service)]
    checkout = Checkout(project)
    sources = [*filter(checkout.identify, (os.path.normpath(mount.source) for mount in mounts))]
    for path in sorted(project.stored_files.keys() - view.dotenv_paths | {*view.replaced_paths}):
        name = os.path.relpath(path, project.directory)
        if os.path.isfile(path) and any(is_subpath(path, source) for source in sources):
            with suppress(FieldError):  # the plan reports invalid patterns
                if not (checkout.exclusions and checkout.exclusions.is_excluded(name)):
                    yield (
                        f"! A mounted directory has this checkout's {name}, not the stored one. Add it to "
                        "x-shoal.exclude, and mount it by itself if the application reads it"
                    )


def describe_contradiction(source: str, names: Sequence[str], project: str, remedy: str) -> str:
    return (
        f"{source} contradicts the stored value of {', '.join(names)} in project {project}. No changes were "
        f"made.\nTo deploy the stored value, {remedy}\n"
        f"To change it, run `{Suggestion('project env set', names[0], project=project)}`\n"
        f"To stop storing it, run `{Suggestion('project env unset', names[0], project=project)}`"
    )


def mark_local_inputs(session: Session, view: StoredView, project: Project) -> Project:
    unreviewed = session.stored_values[project.model.name].unreviewed
    if project.stored is None or not unreviewed:
        return project
    keys = tuple(sorted(unreviewed.keys() & _iter_local_inputs(session, view, project)))
    return replace(project, stored=replace(project.stored, local_inputs=keys))


def require_review(session: Session, project: Project, risk: str = "") -> Project:
    """Raise CliError if an administrator uses a member's local input, or with a `risk` any value."""
    use, name = project.stored, project.model.name
    if use is None or not (use.local_inputs or (risk and session.stored_values[name].unreviewed)):
        return project
    if session.assume_yes:
        return replace(project, stored=replace(use, is_reviewed=True))
    risk = risk or f"{', '.join(use.local_inputs)} can select files or variables on this computer"
    raise CliError(
        f"{describe_unreviewed(session.stored_values[name].unreviewed)}, and {risk}. Review the values with "
        f"`{Suggestion('project env ls --show-values', project=name)}`, then set them yourself or deploy "
        "with --yes"
    )


def _read_variables(paths: Sequence[str], files: FileReader, env: Mapping[str, str]) -> dict[str, str]:
    paths = [*map(os.path.expanduser, paths)]
    return parse_env_files(paths, env, files, UnsetVariables({}), SizeBudget())


def _iter_local_inputs(session: Session, view: StoredView, project: Project) -> Iterator[str]:
    """Yield the keys that can make the client read other files, or other variables of its shell."""
    keys = session.stored_values[project.model.name].unreviewed
    yield from (key for key in keys if key in ("COMPOSE_FILE", "COMPOSE_PROFILES", "COMPOSE_PATH_SEPARATOR"))
    parsed = {*project.variable_files, *(file.path for file in project.env_files)}
    for key in filter(is_file_key, keys):
        path = os.path.normpath(os.path.join(project.directory, key))
        if path not in project.stored_files or path in project.variable_files:
            yield key  # the local file takes its place, or it sets any variable
        elif path in parsed:
            shell = RecordingEnvironment(session.env)
            try:
                _read_variables([path], view, shell)
            except StackError:
                yield key
            if shell.accessed:
                yield key
    # With its stored value removed, a variable comes from the shell.
    yield from project.stored.from_shell if project.stored else ()
    try:
        tree = read_merged_files(view.options, files=view, env=view.env, cwd=view.cwd)
    except StackError:
        yield from keys
        return
    items = (*as_mapping(tree.get("secrets")).values(), *as_mapping(tree.get("configs")).values())
    settings: list[object] = [{**as_mapping(item), "content": ""} for item in items]
    for service in map(as_mapping, as_mapping(tree.get("services")).values()):
        settings += map(service.get, ("env_file", "label_file", "volumes", "develop", "security_opt"))
        build = service.get("build")
        settings.append({**build, "args": ""} if isinstance(build, dict) else build)
    if names := find_used_variables(repr(settings), {}):
        yield from names
        for path in project.variable_files:  # it may derive those variables from others
            yield from find_used_variables(view.read(path).decode(errors="replace"), {})
