"""Detection and reporting of corrupt files in the state directory."""

from collections.abc import Callable
from pathlib import Path
from shlex import quote

from cryptography.exceptions import UnsupportedAlgorithm
from msgspec import MsgspecError

from node_agent.config import Config
from node_agent.state.keylock import WrongUnlockKey
from shoal_common.api.errors import Internal, InvalidArgument


class CorruptFileError(Internal):
    """A file that the daemon requires is missing or invalid."""

    code = "state_file_corrupted"

    def __init__(self, path: Path, cause: str, remedy: str = "") -> None:
        """The default `remedy` applies to files in the `swarm` directory."""
        root = path.parent.parent
        flag = "" if root == Path(Config().data_root) else f" --data-root {quote(str(root))}"
        self.path = path
        self.summary = f"{path} cannot be read: {cause}"
        self.remedy = (
            remedy or f"Restore the file from a backup, or run `shoald{flag} recover` for other options"
        )
        super().__init__(f"{self.summary}. {self.remedy}", path=str(path))


def read_state_file[T](path: Path, parse: Callable[[bytes], T]) -> T:
    """Read and parse a file. Raises CorruptFileError, which never includes the content (it may be a key)."""
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        raise CorruptFileError(path, "the file is missing") from None
    except PermissionError:
        raise
    except OSError as error:
        raise CorruptFileError(path, error.strerror or str(error)) from error
    try:
        return parse(content)
    except (
        ValueError,
        TypeError,
        UnsupportedAlgorithm,
        MsgspecError,
        InvalidArgument,
        WrongUnlockKey,
    ) as error:
        raise CorruptFileError(
            path, "the file content is invalid" if content else "the file is empty"
        ) from error
