"""Finds the files that `restic restore` could not read, and removes what it has written of them.

restic continues after an error in one file, and leaves that file with gaps. The rest is usable only if restic
got to the end, which it confirms with a count of its errors.

restic 0.17 and later report each error as JSON. Older versions print `LOCATION: MESSAGE`, where both parts
can contain colons and line breaks, so every file that such a report could mean counts as damaged.
"""

import errno
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

_TEXT_PREFIX = "ignoring error for "
"""restic doesn't report attributes that the filesystem lacks, so every such line is a failure."""
_SUMMARY = re.compile(r"Fatal: There were (\d+) errors")
_NO_SUCH_FILE = f": {os.strerror(errno.ENOENT).lower()}"
_NO_SPACE = f": {os.strerror(errno.ENOSPC).lower()}"


class _Cause(Struct, frozen=True):
    message: str = ""


class _JsonLine(Struct, frozen=True):
    message_type: str
    item: str = ""
    error: _Cause = _Cause()
    message: str = ""


class _Report(Struct, frozen=True):
    text: str
    """The message, preceded by the location unless that is known."""
    location: str | None = None

    def list_locations(self) -> list[str]:
        if self.location is not None:
            return [self.location]
        return [self.text[: match.start()] for match in re.finditer(": ", self.text)] or [self.text]


class RestoreErrors:
    """The errors of one `restic restore` into `target`."""

    def __init__(self, target: Path) -> None:
        self._target = target
        self._reports: list[_Report] = []
        self._announced_count: int | None = None

    def add_line(self, line: str) -> None:
        """Process a line of restic's stderr."""
        try:
            parsed = msgspec.json.decode(line, type=_JsonLine)
        except msgspec.MsgspecError:
            parsed = _JsonLine(message_type="", message=line)
        if summary := _SUMMARY.fullmatch(parsed.message.strip()):
            self._announced_count = int(summary[1])
        elif parsed.message_type == "error":
            self._reports.append(_Report(parsed.error.message, parsed.item))
        elif line.startswith(_TEXT_PREFIX):
            self._reports.append(_Report(line.removeprefix(_TEXT_PREFIX)))
        elif self._reports and self._reports[-1].location is None and self._announced_count is None:
            self._reports[-1] = _Report(f"{self._reports[-1].text}\n{line}")

    @property
    def has_finished(self) -> bool:
        """True if restic has tried every file, and all of its errors are known."""
        return self._announced_count == len(self._reports)

    @property
    def is_disk_full(self) -> bool:
        """True if the last error makes it pointless to continue."""
        text = self._reports[-1].text if self._reports else ""
        return f"{self._target}/" in text and text.endswith(_NO_SPACE)

    def find_write_error(self) -> str:
        """Return an error of the target's disk, other than those about files that were never created."""
        local = (report.text for report in self._reports if f"{self._target}/" in report.text)
        return next((text for text in local if not text.endswith(_NO_SUCH_FILE)), "")

    def remove_damaged(self, root: Path) -> Sequence[str]:
        """Delete the damaged files, and return their paths relative to `root`, the restored directory.

        The path is "." if that directory itself could not be read. Blocks.
        """
        suspects = {_normalize(location) for report in self._reports for location in report.list_locations()}
        found = {path: key for path in _walk(self._target) if (key := self._get_key(path)) in suspects}
        # restic reports only the first name of a file with hard links.
        inodes = {path.lstat().st_ino for path in found if path.is_symlink() or not path.is_dir()}
        damaged = set(found)
        for path in _walk(self._target) if inodes else ():
            if path.lstat().st_ino in inodes:
                damaged.add(path)
                path.unlink()
        missing = {location for report in self._reports if (location := self._find_missing(report))}
        explained = {*found.values(), *map(_normalize, missing)}
        for locations in map(_Report.list_locations, self._reports):
            if explained.isdisjoint(map(_normalize, locations)):
                missing.add(locations[0])
        damaged.update(self._target / location.lstrip("/") for location in missing)
        return sorted({str(path.relative_to(root)) if root in path.parents else "." for path in damaged})

    def _find_missing(self, report: _Report) -> str:
        """Return the location if restic failed to link or set the attributes of a file that it left out."""
        for location in reversed(report.list_locations()):
            if report.text == f"{location}: UtimesNano{_NO_SUCH_FILE}" or report.text.endswith(
                f"{self._target}{location}{_NO_SUCH_FILE}"
            ):
                return location
        return ""

    def _get_key(self, path: Path) -> str:
        return _normalize("/" + os.fsencode(path.relative_to(self._target)).decode("utf-8", "replace"))


def _normalize(location: str) -> str:
    """Drop what does not survive restic's output: the length of invalid UTF-8, and spaces at line ends."""
    return re.sub(r"(?<!\s)\s*\n\s*", "\n", re.sub("\ufffd+", "\ufffd", location))


def _walk(directory: Path) -> Iterator[Path]:
    """Yield everything below the directory, without following symbolic links."""
    pending = [directory]
    while pending:
        with os.scandir(pending.pop()) as scan:
            entries = list(scan)
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                pending.append(Path(entry.path))
            yield Path(entry.path)
