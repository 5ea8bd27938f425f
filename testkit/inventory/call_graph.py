"""Finds the definitions in the client's source that a command's handler can reach."""

import ast
import inspect
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from shoal.cli.framework.command import Command

ROOT = Path(__file__).parents[2]
MODULES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts): path
    for package in ("shoal/cli", "shoal/client", "shoal/deploy")
    for path in (ROOT / package).rglob("*.py")
}

Definition = tuple[str, str]
"""A module and one of its top-level names."""


@cache
def parse(module: str) -> ast.Module:
    return ast.parse(MODULES[module].read_text())


def iter_imports(nodes: list[ast.AST]) -> Iterator[tuple[str, Definition]]:
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module:
            yield from ((alias.asname or alias.name, (node.module, alias.name)) for alias in node.names)


@cache
def list_definitions(module: str) -> dict[str, ast.stmt]:
    definitions: dict[str, ast.stmt] = {}
    for statement in parse(module).body:
        if isinstance(statement, ast.FunctionDef | ast.ClassDef):
            definitions[statement.name] = statement
        elif isinstance(statement, ast.Assign | ast.AnnAssign):
            names = (node for node in ast.walk(statement) if isinstance(node, ast.Name))
            definitions |= {name.id: statement for name in names if isinstance(name.ctx, ast.Store)}
    return definitions


@cache
def find_references(module: str, name: str) -> set[Definition]:
    """Return what a definition refers to, including through the imports inside it."""
    if module not in MODULES or name not in list_definitions(module):
        return set()
    nodes = [*ast.walk(list_definitions(module)[name])]
    imports = dict(iter_imports([*parse(module).body, *nodes]))
    local = {node.arg for node in nodes if isinstance(node, ast.arg)}
    local |= {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    references = set()
    for node in nodes:
        if isinstance(node, ast.Name) and node.id not in local:
            references.add(imports.get(node.id, (module, node.id)))
        elif (
            isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in imports
        ):
            references.add((".".join(imports[node.value.id]), node.attr))
    return references


def find_reachable(command: Command) -> set[Definition]:
    handler = inspect.unwrap(getattr(command.handler, "func", command.handler))
    pending = [(handler.__module__, handler.__qualname__.partition(".")[0])]
    reached = set(pending)
    while pending:
        found = find_references(*pending.pop()) - reached
        reached |= found
        pending += found
    return reached
