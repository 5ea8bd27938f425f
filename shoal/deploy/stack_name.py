"""Stack name validation."""

from shoal.client.errors import CliError


def validate_stack_name(name: str) -> str:
    """Return the name if it is usable as a label value and service name prefix, or raise CliError."""
    if not name.strip() or any(character in name for character in " \t\"'"):
        raise CliError(f'invalid stack name: "{name}"')
    return name
