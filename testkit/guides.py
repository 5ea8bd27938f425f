"""Extracts the code blocks of the pages in docs/guides.

A test names a block by an excerpt of its code, so the text around it can change freely.
"""

import ast
import re
import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

PAGES = Path(__file__).parents[1] / "docs" / "guides"
_FENCE = re.compile(r"^ *```(\w*)[^\n]*\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)
_PROMPT = re.compile(r"^[$#] ((?:.*\\\n)*.*\n)", re.MULTILINE)
_DATA_LANGUAGES = {"yaml", "json", "text", "ini", "toml", "dockerfile"}


class Block(NamedTuple):
    page: str
    code: str
    """For a console transcript, only its commands."""
    is_shell: bool


def parse_blocks(page: str, text: str) -> list[Block]:
    blocks = []
    for language, body in _FENCE.findall(text):
        code = textwrap.dedent(body)
        if language == "console":
            code = "".join(_PROMPT.findall(code))
        blocks.append(Block(page, code, bool(code) and language not in _DATA_LANGUAGES))
    return blocks


def find_block(page: str, excerpt: str) -> Block:
    """Return the block that equals the excerpt, or else the only one that contains it."""
    blocks = {block for block in parse_blocks(page, (PAGES / page).read_text()) if excerpt in block.code}
    blocks = {block for block in blocks if block.code.strip() == excerpt} or blocks
    assert len(blocks) == 1, f"{len(blocks)} blocks of {page} contain {excerpt!r}"
    return blocks.pop()


def substitute(code: str, values: Mapping[str, str]) -> str:
    """Replace placeholders, but not inside longer words."""
    for placeholder, value in values.items():
        code = value.join(re.split(rf"(?<![\w-]){re.escape(placeholder)}(?![\w-])", code))
    return code


def find_cited_blocks(test: Path) -> set[Block]:
    """Return the blocks of all calls in a test module that start with two literals: a page and an excerpt."""
    blocks = set()
    for node in ast.walk(ast.parse(test.read_text())):
        match node:
            case ast.Call(args=[ast.Constant(str(page)), ast.Constant(str(excerpt)), *_]) if page.endswith(
                ".md"
            ):
                blocks.add(find_block(page, excerpt))
    return blocks
