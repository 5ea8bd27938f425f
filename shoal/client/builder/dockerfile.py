"""Finds and replaces the images that a Dockerfile uses, and finds the files that it uses. Pure.

An image appears in `FROM`, `COPY --from` and `RUN --mount=from=`. Variables in `FROM` are expanded with the
arguments that are declared before the first stage.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import NamedTuple

_ESCAPE_DIRECTIVE = re.compile(r"(?i)(?:#.*=.*\n)*?#\s*escape\s*=\s*`")
_INSTRUCTION = re.compile(r"\s*(\w+)((?:\s+--\S+)*)\s*(\S*)(?:\s+(?i:AS)\s+(\S+))?")
_FROM_OPTION = re.compile(r"""(?:--|[=,"'])from=["']?([^\s,"']+)""")
_HEREDOC = re.compile(r"""(?<!\S)\d*<<-?["']?([A-Za-z_][\w.-]*)""")
_QUOTED = re.compile(r"""(?<![<-])("[^"]*"|'[^']*')""")
_ARGUMENT = re.compile(r"""(\w+)(?:=((?:"[^"]*"|'[^']*'|\S)*))?""")
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?([-+])([^${}]*))?\})")


class ImageReference(NamedTuple):
    image: str
    start: int
    end: int
    """The offsets of the reference in the Dockerfile."""


def iter_image_references(text: str, build_args: Mapping[str, str | None]) -> Iterator[ImageReference]:
    """Yield the references to images, but not those to the Dockerfile's own stages."""
    variables: dict[str, str] = {}
    stages: list[str] = []
    for offset, line in _iter_instructions(text):
        if not (match := _INSTRUCTION.match(line)):
            continue
        keyword = match[1].upper()
        if keyword == "ARG" and not stages:
            for name, default in _ARGUMENT.findall(line, match.end(1)):
                value = build_args.get(name)
                variables[name] = _expand(default, variables) if value is None else value
        elif keyword == "FROM":
            if (image := _expand(match[3], variables)) not in stages:
                yield ImageReference(image, offset + match.start(3), offset + match.end(3))
            stages.append((match[4] or "").lower())
        elif keyword in ("COPY", "RUN"):
            for option in _FROM_OPTION.finditer(line, *match.span(2)):
                if option[1].lower() not in stages and not option[1].isdecimal():
                    yield ImageReference(option[1], offset + option.start(1), offset + option.end(1))


def replace_images(text: str, build_args: Mapping[str, str | None], find: Callable[[str], str | None]) -> str:
    """Return the Dockerfile with each image replaced by the result of `find`, unless that is None."""
    for image, start, end in reversed([*iter_image_references(text, build_args)]):
        if replacement := find(image):
            text = text[:start] + replacement + text[end:]
    return text


def uses_directory(text: str, directory: str) -> bool:
    """Return True if the Dockerfile may copy or mount any part of a directory of its context."""
    for source in _iter_context_sources(text):
        patterns = posixpath.normpath(f"/{_VARIABLE.sub('*', source).lstrip('/')}").split("/")
        if all(map(fnmatchcase, directory.split("/"), filter(None, patterns))):
            return True
    return False


def _iter_context_sources(text: str) -> Iterator[str]:
    """Yield the patterns that `COPY`, `ADD` and the bind mounts of `RUN` read from the context."""
    for _, line in _iter_instructions(text):
        if not (match := _INSTRUCTION.match(line)):
            continue
        keyword, arguments = match[1].upper(), line[match.start(3) :]
        if keyword in ("COPY", "ADD") and not _FROM_OPTION.search(match[2]):
            is_json = re.match(r'\[\s*"', arguments)
            words = re.findall('"([^"]*)"', arguments) if is_json else arguments.split()
            yield from (word.strip("\"'") for word in words[:-1])
        elif keyword == "RUN":
            for mount in re.findall(r"--mount=(\S+)", re.sub("[\"']", "", match[2])):
                options = dict(re.findall("([^,=]+)=([^,]*)", mount))
                if options.get("type", "bind") == "bind" and "from" not in options:
                    yield options.get("source") or options.get("src") or "."


def _iter_instructions(text: str) -> Iterator[tuple[int, str]]:
    """Yield each instruction and its offset. Spaces replace its line breaks and comments."""
    continuation = re.compile(r"`\s*$" if _ESCAPE_DIRECTIVE.match(text) else r"\\\s*$")
    offset, instruction = 0, ""
    heredocs: list[str] = []
    for line in text.split("\n"):
        width = len(line) + 1
        if heredocs:
            heredocs = heredocs[1:] if line.strip() == heredocs[0] else heredocs
            offset += width
        elif line.lstrip()[:1] in ("", "#"):
            instruction += " " * width
        elif continuation.search(line):
            instruction += continuation.sub("", line).ljust(width)
        else:
            instruction += line.ljust(width)
            yield offset, instruction
            heredocs = _HEREDOC.findall(_QUOTED.sub("", instruction))
            offset, instruction = offset + len(instruction), ""


def _expand(text: str, variables: Mapping[str, str]) -> str:
    def substitute(match: re.Match[str]) -> str:
        value = variables.get(match[1] or match[2], "")
        if match[3] == "+":
            return match[4] if value else ""
        return value or match[4] or ""

    # Repeat for nested defaults, such as ${A:-${B}}. The limit ends a variable that contains itself.
    for _ in range(4):
        text = _VARIABLE.sub(substitute, text)
    return re.sub("[\"']", "", text)
