"""The ROLE column of task lists, which appears only if a listed task has a primary check."""

from collections.abc import Sequence

from shoal.cli.formatting.render import Listing, Row
from shoal.client.connection.client import Json


def add_role_column(
    listing: Listing, rows: Sequence[Row], tasks: Sequence[Json], output_format: str, *, after: str
) -> tuple[Listing, Sequence[Row]]:
    """Add each task's role to its row, if any task has one or the template asks for it."""
    roles = [(task.get("Shoal") or {}).get("Role", "") for task in tasks]
    if not any(roles) and ".Role" not in output_format:
        return listing, rows
    # Placeholder rows without a task come last.
    roles += [""] * (len(rows) - len(roles))
    with_roles = [{**row, "Role": role} for row, role in zip(rows, roles, strict=True)]
    return listing.with_column("Role", "ROLE", after=after), with_roles
