"""Reads the terminal sessions of a tutorial: its files, its commands and the output that it shows.

The output on a page is abridged. Its lines must appear in order, and `...` matches any text within a line.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from testkit.cluster_rig import REPOSITORY

_BLOCK = re.compile(r"([^\n]*)\n\n```(\w+)\n(.*?)```", re.DOTALL)
_COMMAND = re.compile(r"^(?:\$|root@(\w+)#) (.*?)(?: +# exits with (\d+))?\n", re.MULTILINE)


class Step(NamedTuple):
    host: str
    """The hostname in the prompt, if it has one."""
    command: str
    status: int
    output: str

    def check_output(self, actual: str) -> bool:
        """Return True, or raise ValueError so that `wait_until` reports the difference."""
        lines = (" ".join(line.split()) for line in actual.splitlines())
        for expected in self.output.splitlines():
            pattern = ".*".join(re.escape(" ".join(part.split())) for part in expected.split("..."))
            if not any(re.fullmatch(pattern, line) for line in lines):
                raise ValueError(f"`{self.command}` did not print {expected!r}:\n{actual}")
        return True


def extract_page(name: str, directory: Path, substitutions: Mapping[str, str]) -> dict[str, list[Step]]:
    """Save the files of a page in `directory`, and return its commands by heading."""
    text = (REPOSITORY / "docs" / name).read_text()
    for placeholder, value in substitutions.items():
        assert placeholder in text, placeholder
        text = text.replace(placeholder, value)
    assert len(_BLOCK.findall(text)) == text.count("```") / 2
    sections: dict[str, list[Step]] = {}
    for section in text.split("\n## "):
        for introduction, language, block in _BLOCK.findall(section):
            if language == "console":
                sections.setdefault(section.partition("\n")[0], []).extend(_parse_steps(block))
            else:
                (filename,) = re.findall(r"[Ss]ave this file as `(.+)`:$", introduction)
                (directory / filename).write_text(block)
    return sections


def _parse_steps(block: str) -> list[Step]:
    before, *fields = _COMMAND.split(block.replace("\\\n", ""))
    assert not before, before
    rows = (fields[start : start + 4] for start in range(0, len(fields), 4))
    return [Step(host or "", command, int(status or 0), output) for host, command, status, output in rows]
