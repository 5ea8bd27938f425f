"""Reads projects whose files are texts of a test."""

import posixpath
from collections.abc import Mapping

from stack_specs.compose.files import ProjectOptions
from stack_specs.compose.project import Project
from stack_specs.compose.project_loader import read_project

FOLDER = "/srv/shop"


class MemoryFiles:
    """Files by their path, relative to the project's folder."""

    def __init__(self, files: Mapping[str, str | bytes], cwd: str = FOLDER) -> None:
        self._cwd = cwd
        self._files = {f"{FOLDER}/{name}" if name[0] != "/" else name: text for name, text in files.items()}

    def read(self, path: str) -> bytes:
        content = self._files.get(self._resolve(path))
        if content is None:
            raise FileNotFoundError(2, "No such file or directory", path)
        return content if isinstance(content, bytes) else content.encode()

    def is_file(self, path: str) -> bool:
        return self._resolve(path) in self._files

    def _resolve(self, path: str) -> str:
        return path if path[0] == "/" else posixpath.normpath(posixpath.join(self._cwd, path))


def project(
    compose: str | bytes = "",
    *,
    env: Mapping[str, str] | None = None,
    choice: ProjectOptions | None = None,
    **files: str,
) -> Project:
    """Return the project of a `compose.yaml` with this text. Other files have their names as keywords."""
    named = {name.replace("__", "/").replace("_", "."): text for name, text in files.items()}
    return read_project(
        choice or ProjectOptions(),
        files=MemoryFiles({"compose.yaml": compose, **named}),
        env={"HOME": "/home/ann", **(env or {})},
        cwd=FOLDER,
    )
