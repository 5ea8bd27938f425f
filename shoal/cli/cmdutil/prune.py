"""Shared helpers for bulk removal commands such as `system prune`.

They apply `pruneFilters` from Docker's config.json, prompt for confirmation, and report the reclaimed space.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from shoal.cli.prompts import ask, explain_refusal
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.connection.docker_config import config_path, read_config
from shoal.client.errors import CliError
from shoal.client.flags.key_values import group_filters
from shoal.client.flags.parser import SWITCH, Flag, ParsedArguments
from shoal.client.util import humanize
from shoal_common.text.suggestion import Suggestion

FORCE = Flag("force", SWITCH, "Skip the confirmation prompt", short="f")
"""Skips the confirmation prompt, for scripts."""
_NEGATED_FILTERS = {"label": "label!", "label!": "label"}


def read_prune_filters(
    session: Session, parsed: ParsedArguments, *, volumes: bool = False
) -> dict[str, list[str]]:
    """Return the prune filters from the command line and config.json. Raises CliError.

    An unreadable config aborts the command, because its filters may protect objects. Set `volumes` if volumes
    are also pruned. The engine rejects the "until" filter for volumes, but only after removing containers and
    images, so it is rejected here up front.
    """
    cli_filters, path = group_filters(parsed.flags.get_list("filter")), config_path(session.config_dir)
    try:
        all_filters = merge_config_filters(cli_filters, read_config(session.config_dir))
    except ValueError as error:
        raise CliError(f"invalid pruneFilters in {path}: {error}") from error
    if not volumes or "until" not in all_filters:
        return all_filters
    if "until" in cli_filters:
        raise CliError(
            'the "until" filter is not supported for volumes. Remove the filter, or prune without volumes'
        )
    raise CliError(
        f'the "until" filter is not supported for volumes. Remove it from pruneFilters in {path}, or '
        f"remove volumes by name with `{Suggestion('volume rm')}`"
    )


def merge_config_filters(
    cli_filters: Mapping[str, list[str]], config: Mapping[str, Any]
) -> dict[str, list[str]]:
    """Merge `pruneFilters` into the command-line filters, skipping labels that the command line negates.

    Raises ValueError for a malformed filter.
    """
    merged = {name: list(values) for name, values in cli_filters.items()}
    configured = config.get("pruneFilters") or []
    if not isinstance(configured, list):
        configured = [configured]
    for entry in configured:
        name, equals, value = str(entry).partition("=")
        if not equals:
            raise ValueError(f"expected a filter such as until=24h or label!=keep, got {entry!r}")
        is_contradicted = value in cli_filters.get(_NEGATED_FILTERS.get(name, ""), ())
        if not is_contradicted and value not in merged.get(name, ()):
            merged.setdefault(name, []).append(value)
    return merged


def confirm(
    session: Session, parsed: ParsedArguments, subject: str, warning: str, *, verb: str = "prune"
) -> None:
    """Prompt as Docker does, unless --force or --yes is set. Raises CliError if declined or on EOF."""
    question = f"WARNING! {warning}\nAre you sure you want to continue?"
    if not (parsed.flags.is_enabled("force") or ask(session, question)):
        raise CliError(explain_refusal(session, f"{subject} {verb} has been cancelled"))


def print_removed(session: Session, title: str, names: Iterable[str]) -> None:
    """Print the removed names between a title and a blank line, or nothing if there are none."""
    removed = list(names)
    if not removed:
        return
    for line in (title, *removed, ""):
        session.print_line(line)


def format_image_removal(image: Json) -> str:
    """Format an image removal result. Removing one of an image's several tags only untags it."""
    if image.get("Deleted"):
        return f"Deleted: {image['Deleted']}"
    return f"Untagged: {image['Untagged']}"


def format_pruned_image(image: Json) -> str:
    """Like `format_image_removal`, but starting in lowercase to match Docker's prune output."""
    line = format_image_removal(image)
    return line[0].lower() + line[1:]


def print_reclaimed_space(session: Session, size: int) -> None:
    """Print the reclaimed space. `size` is in bytes."""
    session.print_line(f"Total reclaimed space: {humanize.format_decimal_size(size)}")
