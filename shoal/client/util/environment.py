"""UTF-8-validated access to the client's environment, for stack files, env files and --env.

Python decodes invalid UTF-8 in a variable as lone surrogates. JSON would pass them to the daemon, and the
container would get a different value than the user set. Such variables are rejected.
"""

from collections.abc import Iterator, Mapping

from shoal.client.errors import CliError


class Environment(Mapping[str, str]):
    """Read-only mapping of environment variables.

    Values are validated on access, because most commands do not use any.
    """

    def __init__(self, variables: Mapping[str, str]) -> None:
        self._variables = variables

    def __getitem__(self, name: str) -> str:
        """Return a variable's value. Raises CliError if it is not valid UTF-8."""
        value = self._variables[name]
        try:
            value.encode()
        except UnicodeEncodeError as error:
            raise CliError(
                f"environment variable {name} is not valid UTF-8. Set it again from a UTF-8 terminal"
            ) from error
        return value

    def __contains__(self, name: object) -> bool:
        # The inherited implementation reads the value, so a membership test would raise for invalid UTF-8.
        return name in self._variables

    def __iter__(self) -> Iterator[str]:
        return iter(self._variables)

    def __len__(self) -> int:
        return len(self._variables)
