"""`project config`: show a Compose project in canonical form, or list parts of it."""

import json
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any
lazy import hashlib

from shoal.cli.commands.projects.project import PROJECT_FLAGS, load_project_files, load_with_stored_values
from shoal.cli.formatting.render import format_table
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.util.files import open_output_file
from shoal.deploy.project.stored_values import format_variables_path
from shoal_common.text.escape import escape_control_chars
from stack_specs.compose.interpolation import InterpolationError, iter_variable_uses
from stack_specs.compose.model_codec import encode_struct
from stack_specs.compose.project import Project
from stack_specs.compose.project_loader import (
    read_merged_files,
    read_project,
    read_project_name,
)
from stack_specs.syntax.yaml_scalars import Value, as_mapping
from stack_specs.writing.render import dump_yaml

_SECTIONS = ("services", "networks", "volumes")
"""The listings that need no variables."""
_HASH_EXCLUDED_KEYS = ("build", "pull_policy", "scale", "depends_on", "profiles")
"""Service keys that don't affect the container configuration."""


def _load_with_cluster(
    session: Session, flags: Flags, services: tuple[str, ...], reader: Callable[..., Project]
) -> Project:
    """Fail for a user who may not read the stored values, instead of showing the local ones."""
    try:
        session.client.get(format_variables_path(load_project_files(session, flags, (), read_project_name)))
    except ApiError as error:
        if error.status == 403:
            raise
    return load_with_stored_values(session, flags, services, reader)


def _load_without_cluster(
    session: Session, flags: Flags, services: tuple[str, ...], reader: Callable[..., Project]
) -> Project:
    try:
        return load_project_files(session, flags, services, reader)
    except CliError as error:
        cause = error.__cause__
        while cause is not None and not isinstance(cause, InterpolationError | FileNotFoundError):
            cause = cause.__cause__
        if cause is None:
            raise
        raise CliError(
            f"{error.message}\nIf the cluster stores the project's variables, add --stored"
        ) from error


def _show_config(session: Session, parsed: ParsedArguments) -> None:
    """Print the project in canonical form, or the part selected by a flag."""
    flags = parsed.flags
    is_listing = "hash" in flags or any(map(flags.is_enabled, _LISTERS.keys() - _SECTIONS))
    if flags.is_enabled("variables") or (flags.is_enabled("no-interpolate") and not is_listing):
        _show_uninterpolated(session, parsed)
        return
    reader = partial(
        read_project,
        check_consistency=not flags.is_enabled("no-consistency"),
        # A list of names doesn't depend on the services' env files.
        resolve_env_files=not any(map(flags.is_enabled, ("no-env-resolution", *_LISTERS))),
    )
    hashed = () if flags.text("hash", "*") == "*" else tuple(flags.text("hash").split(","))
    load = _load_with_cluster if flags.is_enabled("stored") else _load_without_cluster
    project = load(session, flags, parsed.args or hashed, reader)
    for warning in project.warnings:
        session.warn(f"WARNING: {warning}")
    if flags.is_enabled("quiet"):
        return
    lister = next((show for name, show in _LISTERS.items() if flags.is_enabled(name)), None)
    if lister is not None:
        text = "".join(f"{line}\n" for line in sorted(lister(project)))
    elif "hash" in flags:
        text = "".join(f"{line}\n" for line in _hash_services(project, flags.text("hash")))
    else:
        tree = project.to_dict(in_yaml=flags.text("format", "yaml") == "yaml")
        for name, service in project.model.services.items():
            if flags.is_enabled("no-env-resolution") and service.env_file:
                tree["services"][name]["env_file"] = [*map(encode_struct, service.env_file)]
        # Escape dollar signs, which Compose would otherwise interpolate.
        text = _format_project(tree, flags).replace("$", "$$")
    _write_output(session, flags, text)


def _show_uninterpolated(session: Session, parsed: ParsedArguments) -> None:
    flags = parsed.flags
    tree = load_project_files(session, flags, (), read_merged_files)
    if parsed.args:
        session.warn("WARNING: service names are ignored with --variables and --no-interpolate")
    if section := next(filter(flags.is_enabled, _SECTIONS), ""):
        text = "".join(f"{name}\n" for name in sorted(as_mapping(tree.get(section))))
    else:
        text = (_format_variables if flags.is_enabled("variables") else _format_project)(tree, flags)
    if not flags.is_enabled("quiet"):
        _write_output(session, flags, text)


def _format_variables(tree: Value, flags: Flags) -> str:
    """Describe the variables that the files use, with Compose's columns and fields."""
    operands: dict[str, dict[str, str]] = {}
    try:
        for use in iter_variable_uses(tree):
            operands.setdefault(use.name, {})[use.operator] = use.operand
    except InterpolationError as error:
        raise CliError(str(error)) from error
    rows = [
        (name, uses.get("-", ""), uses.get("+", ""), "?" in uses) for name, uses in sorted(operands.items())
    ]
    if flags.text("format", "table") == "table":
        lines = [(name, str(required).lower(), default, other) for name, default, other, required in rows]
        return format_table([("NAME", "REQUIRED", "DEFAULT VALUE", "ALTERNATE VALUE"), *lines])
    fields = ["Name", "DefaultValue", "PresenceValue", "Required"]
    if flags.text("format") == "yaml":
        fields = [field.lower() for field in fields]
    variables: dict[str, Any] = {row[0]: dict(zip(fields, row, strict=True)) for row in rows}
    return _format_project(variables, flags)


def _write_output(session: Session, flags: Flags, text: str) -> None:
    """Write the text to the --output file, or to stdout."""
    if "output" not in flags:
        session.print_raw(text)
        return
    with open_output_file(flags.text("output")) as file:
        file.write(text.encode())


def _format_project(tree: Value, flags: Flags) -> str:
    """Serialize a project as YAML or JSON. Raises CliError for an unknown format."""
    output_format = flags.text("format", "yaml")
    if output_format not in ("yaml", "json"):
        raise CliError(f"invalid value {output_format!r} for --format: expected yaml or json")
    if output_format == "yaml":
        return dump_yaml(tree)
    return escape_control_chars(json.dumps(tree, indent=2, ensure_ascii=False), keep="\n") + "\n"


def _list_images(project: Project) -> Iterable[str]:
    """Return the image of each service. Build-only services get Compose's default image name."""
    services = project.model.services.items()
    return [service.image or f"{project.model.name}-{name}" for name, service in services]


def _list_profiles(project: Project) -> Iterable[str]:
    """Return the profiles of all services, including disabled ones."""
    services = [*project.model.services.values(), *project.disabled.values()]
    return {profile for service in services for profile in service.profiles}


def _list_environment(project: Project) -> Iterable[str]:
    """Return the variables available for interpolation."""
    return [f"{name}={value}" for name, value in project.environment.items()]


_LISTERS: dict[str, Callable[[Project], Iterable[str]]] = {
    "environment": _list_environment,
    "images": _list_images,
    "models": lambda project: [model.model for model in project.model.models.values()],
    "networks": lambda project: project.model.networks,
    "profiles": _list_profiles,
    "services": lambda project: project.model.services,
    "volumes": lambda project: project.model.volumes,
}
"""Listing function for each `config` flag that prints one entry per line."""


def _hash_services(project: Project, names: str) -> Iterable[str]:
    """Yield "NAME HASH" for each named service, hashing its container configuration."""
    services: dict[str, Any] = project.to_dict()["services"]
    selected = sorted(services) if names == "*" else names.split(",")
    for name in selected:
        if name not in services:
            raise CliError(f"no such service: {name}")
        options = {key: value for key, value in services[name].items() if key not in _HASH_EXCLUDED_KEYS}
        text = json.dumps(options, sort_keys=True)
        yield f"{name} {hashlib.sha256(text.encode()).hexdigest()}"


config = Command(
    "config",
    _show_config,
    help="Show the resolved project configuration in canonical form",
    arguments="[SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        Flag("environment", SWITCH, "Show the variables available for interpolation"),
        Flag("format", TEXT, "Output format: yaml or json", default='"yaml"', complete="yaml|json"),
        Flag(
            "hash",
            TEXT,
            "Show the configuration hashes of the given services (comma-separated, or * for all)",
        ),
        Flag("images", SWITCH, "List image names"),
        Flag("models", SWITCH, "List AI model names"),
        Flag("networks", SWITCH, "List network names"),
        Flag("no-consistency", SWITCH, "Skip the checks for missing and conflicting keys"),
        Flag("no-env-resolution", SWITCH, "Do not read the services' env files"),
        Flag("no-interpolate", SWITCH, "Skip variable interpolation"),
        Flag("output", TEXT, "Output file (default: standard output)", short="o", complete="file"),
        Flag("profiles", SWITCH, "List profile names"),
        Flag("quiet", SWITCH, "Validate the project without printing it", short="q"),
        Flag("services", SWITCH, "List service names"),
        Flag("stored", SWITCH, "Use the variables that the cluster stores for the project"),
        Flag("variables", SWITCH, "List the variables that the files use, with their defaults"),
        Flag("volumes", SWITCH, "List volume names"),
    ),
)
