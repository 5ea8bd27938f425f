"""Finds and replaces the images that a Dockerfile uses, and finds the files that it uses. Pure.

An image appears in `FROM`, `COPY --from` and `RUN --mount=from=`. Variables in `FROM` are expanded with the
arguments that are declared before the first stage.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import NamedTuple

from shoal.client.builder.dockerignore import IgnoreMatcher

_ESCAPE_DIRECTIVE = re.compile(r"(?i)(?:#[^=\n]*=.*\n)*?#\s*escape\s*=\s*`")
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


class ContextSource(NamedTuple):
    """A pattern of the files that an instruction reads from a build context."""

    pattern: str
    excluded: tuple[str, ...] = ()
    """The patterns of `COPY --exclude`."""

    def may_include(self, path: str, *, is_directory: bool) -> bool:
        """Return True if the instruction may read this file, or any part of this directory."""
        head, recursive, tail = self.pattern.replace("[^", "[!").partition("**")
        names, patterns = path.split("/"), [] if head == "." else (head + recursive).split("/")
        if not all(map(fnmatchcase, names, patterns, strict=False)):
            return False
        if is_directory and (recursive or len(names) < len(patterns)):
            return True
        if recursive:
            return any(fnmatchcase(name, f"*{posixpath.basename(tail)}") for name in names)
        with suppress(ValueError):  # the builder reports an invalid pattern
            if self.excluded and IgnoreMatcher(self.excluded).is_excluded("/".join(names[len(patterns) :])):
                return False
        return len(names) >= len(patterns)


class _Stage(NamedTuple):
    names: tuple[str, str]
    """Its index and its alias."""
    reads: list[tuple[str, ContextSource]]
    """Each source with its stage, image or named context. The main context has an empty name."""


def list_context_sources(
    text: str, build_args: Mapping[str, str | None], target: str = "", context: str = ""
) -> list[ContextSource]:
    """Return what the target stage and its dependencies read from the main context, or from a named one."""
    stages = _parse_stages(text, build_args)
    needed = [stage for stage in stages if target and target.lower() in stage.names] or stages[-1:]
    sources = []
    for stage in needed:  # the list grows during iteration
        for origin, source in stage.reads:
            if bool(origin) == bool(context) and fnmatchcase(context.lower(), origin):
                sources.append(source)
            needed += [
                other
                for other in stages
                if origin and other not in needed and any(fnmatchcase(name, origin) for name in other.names)
            ]
    return sources


def _parse_stages(text: str, build_args: Mapping[str, str | None]) -> list[_Stage]:
    """A variable whose value is uncertain becomes the wildcard `**`."""
    stages: list[_Stage] = []
    values: dict[str, str] = {}

    def expand(word: str) -> str:
        word = _VARIABLE.sub(lambda use: "**" if use[3] else values.get(use[1] or use[2], "**"), word)
        return re.sub(r"(?m)^(?>(.*?)\$\{).*\}", r"\1**", word).strip("\"'")

    for _, instruction in _iter_instructions(text):
        line = re.sub(r"(?i)^\s*ONBUILD\s", "", instruction)
        if not (match := _INSTRUCTION.match(line)):
            continue
        keyword = match[1].upper()
        if keyword in ("ARG", "ENV"):
            for name, default in _ARGUMENT.findall(line, match.end(1)):
                given = build_args.get(name) if keyword == "ARG" else "**"
                value = (expand(default) or values.get(name, "**")) if given is None else given
                values[name] = value if values.get(name, value) == value else "**"
        elif keyword == "FROM":
            base = (expand(match[3]).lower(), ContextSource("."))
            stages.append(_Stage((str(len(stages)), (match[4] or "").lower()), [base]))
        elif stages:
            flags = re.sub("[\"']", "", match[2])
            excluded = tuple(re.findall(r"--exclude=(\S+)", flags))
            for origin, word in _iter_reads(keyword, flags, line[match.start(3) :]):
                pattern = posixpath.normpath(f"/{expand(word)}").lstrip("/") or "."
                stages[-1].reads.append((expand(origin).lower(), ContextSource(pattern, excluded)))
    return stages


def _iter_reads(keyword: str, flags: str, arguments: str) -> Iterator[tuple[str, str]]:
    """Yield the origin and pattern of each source of `COPY`, `ADD` and the mounts of `RUN`."""
    if keyword in ("COPY", "ADD"):
        origin, is_json = _FROM_OPTION.search(flags), re.match(r'\[\s*"', arguments)
        words = re.findall('"([^"]*)"', arguments) if is_json else arguments.split()
        yield from ((origin[1] if origin else "", word) for word in words[:-1])
    elif keyword == "RUN":
        for mount in re.findall(r"--mount=(\S+)", flags):
            options = dict(re.findall("(?<![^,=])([^,=]+)=([^,]*)", mount))
            if options.get("type", "bind") == "bind" or "from" in options:
                yield options.get("from", ""), options.get("source") or options.get("src") or "."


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
