"""The Raft core imports nothing that provides time, threads, I/O or randomness."""

import ast
from pathlib import Path

import pytest

import manager.raft.core

CORE = Path(manager.raft.core.__file__).parent
ALLOWED = {"abc", "bisect", "collections", "enum", "msgspec", "typing"}


def imports_of(module: Path) -> set[str]:
    found: set[str] = set()
    for node in ast.walk(ast.parse(module.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            found.add(node.module or "")
    return found


@pytest.mark.parametrize("module", sorted(CORE.glob("*.py")), ids=lambda path: path.stem)
def test_core_imports_only_its_own_modules_and_pure_libraries(module: Path) -> None:
    foreign = {name for name in imports_of(module) if not name.startswith("manager.raft.core")}
    assert {name.partition(".")[0] for name in foreign} <= ALLOWED
