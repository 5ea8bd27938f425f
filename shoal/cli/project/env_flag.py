"""The --env flag of `up` and of a Git sync."""

from collections.abc import Mapping

from shoal.client.errors import CliError


def parse_variables(env: Mapping[str, str], entries: list[str]) -> dict[str, str]:
    """Parse --env entries like `run --env`: a bare name takes its value from the client's environment."""
    variables = {}
    for text in entries:
        name, equals, value = text.partition("=")
        if name and not equals and name not in env:
            raise CliError(f'invalid argument "{text}" for --env: the variable is not set. Use KEY=VALUE')
        if not name:
            raise CliError(f'invalid argument "{text}" for --env: expected KEY=VALUE')
        variables[name] = value if equals else env[name]
    return variables
