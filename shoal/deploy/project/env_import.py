"""Turns an env file into variables to store. The shell is not consulted, so every computer gets the same."""

import re

from shoal.client.context import ClientContext
from shoal.client.errors import CliError
from shoal_common.api.stacks.variables import LOCAL_VARIABLES
from stack_specs.compose.dotenv import parse_dotenv
from stack_specs.limits import SizeBudget

_PADDED_BASE64 = re.compile(rb"[\w-]{16,}==?")
"""A secret's file, which would otherwise be listed as the name of a variable."""


def parse_import(context: ClientContext, label: str, data: bytes, *, project: str = "") -> dict[str, bytes]:
    """Raises CliError, also if `project` is given and the file names another one."""
    referenced = set[str]()

    def reject(name: str, _missing: str) -> None:
        # The missing name may be a part of a password.
        raise ValueError(
            f"{name} refers to a variable that the file does not set; put the value in single quotes to keep "
            "its $, or move the reference to the Compose file"
        )

    try:
        variables = parse_dotenv(data, referenced.add, {}, reject, SizeBudget())
    except ValueError as error:
        raise CliError(f"{label}: {error}") from error
    if project and (named := variables.get("COMPOSE_PROJECT_NAME") or project) != project:
        raise CliError(f"{label} is for project {named}, but this directory is {project}. Choose one with -p")
    if variables.keys() <= LOCAL_VARIABLES or _PADDED_BASE64.fullmatch(data.strip()):
        raise CliError(f"{label} has no variables. To import another kind of file, add --as PATH")
    for name in sorted(variables.keys() & LOCAL_VARIABLES):
        context.warn(f"{name} is not stored, because it selects the project or its env files")
    if referenced - variables.keys():
        context.warn(f"WARNING: {label} takes values from the shell. Only their defaults are stored")
    if names := sorted(referenced & variables.keys()):
        context.warn(
            f"WARNING: other values in {label} contain {', '.join(names)}, and will not follow a later "
            "change. To keep them in step, move the reference to the Compose file"
        )
    return {name: value.encode() for name, value in variables.items() if name not in LOCAL_VARIABLES}
