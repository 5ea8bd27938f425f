"""Finds the regular expressions in the source, and how each one is applied.

Every mention of a function of `re` is a site. Its pattern is evaluated among the module's names and the
local assignments and loops, with words in the place of escaped text. A pattern that depends on a parameter is
left to the caller.
"""

import ast
import importlib
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).parents[2]
PACKAGES = ("manager", "node_agent", "shoal", "shoal_common", "stack_specs", "worker")
METHODS = {
    "match": "match",
    "prefixmatch": "match",
    "fullmatch": "fullmatch",
    "search": "search",
    **dict.fromkeys(("findall", "finditer", "split", "sub", "subn"), "findall"),
}
"""The method that does the same matching as each function."""
_UNKNOWN_USE = frozenset({"findall", "fullmatch"})


class Site(NamedTuple):
    path: str
    scope: str
    """The top-level function, class or constant."""
    patterns: tuple[re.Pattern[Any], ...]
    """Empty if they can't be evaluated."""
    methods: frozenset[str]

    @property
    def name(self) -> str:
        return f"{self.path}:{self.scope}"


@cache
def _read_sources() -> dict[str, str]:
    paths = (path for package in PACKAGES for path in sorted((ROOT / package).rglob("*.py")))
    return {str(path.relative_to(ROOT)): path.read_text() for path in paths}


def find_sites() -> Iterator[Site]:
    for path, text in _read_sources().items():
        if re.search(r"import (.*, )?re\b|from re import", text):
            module = importlib.import_module(
                path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            )
            yield from find_module_sites(path, text, vars(module))


def find_module_sites(path: str, text: str, names: dict[str, Any]) -> Iterator[Site]:
    for statement in ast.parse(text).body:
        scope, nodes = _get_name(statement), [*ast.walk(statement)]
        calls = {node.func: node for node in nodes if isinstance(node, ast.Call)}
        methods: dict[object, str] = {
            node.value: node.attr for node in nodes if isinstance(node, ast.Attribute)
        }
        targets = {
            node.value: _get_name(node) for node in nodes if isinstance(node, ast.Assign | ast.AnnAssign)
        }
        for node in nodes:
            match node:
                case ast.ImportFrom(module="re") | ast.alias(name="re", asname=str()):
                    yield Site(path, "import", (), _UNKNOWN_USE)
                case ast.Attribute(ast.Name("re"), function) if function in (*METHODS, "compile"):
                    call = calls.get(node)
                    if method := METHODS.get(function) or METHODS.get(methods.get(call, "")):
                        uses = frozenset({method})
                    elif call in targets:
                        uses = _find_uses(path, text, targets[call])
                    else:
                        uses = _UNKNOWN_USE
                    yield Site(path, scope, _compile(call, names, nodes), uses)
                case _:
                    pass


def _get_name(statement: ast.stmt) -> str:
    match statement:
        case ast.Assign([target, *_]) | ast.AnnAssign(target):
            return ast.unparse(target)
        case _:
            return getattr(statement, "name", "")


def _find_uses(path: str, text: str, name: str) -> frozenset[str]:
    """Return the methods that are called on a constant. One that is passed on may be used in any way."""
    module = Path(path).stem
    others = () if name.startswith("_") else _read_sources().values()
    texts = {text, *(other for other in others if name in other and module in other)}
    uses = set[str]()
    for source in texts:
        for attribute in _index_attributes(source).get(name, set()) - {"pattern"}:
            uses |= {METHODS[attribute]} if attribute in METHODS else _UNKNOWN_USE
    return frozenset(uses or _UNKNOWN_USE)


@cache
def _index_attributes(text: str) -> dict[str, set[str]]:
    """Return the attributes that are read from each name, and "" if the name is used by itself."""
    attributes: dict[str, set[str]] = {}
    for node in ast.walk(ast.parse(text)):
        for child in ast.iter_child_nodes(node):
            match child:
                case ast.Name(name, ast.Load()) | ast.Attribute(attr=name):
                    attributes.setdefault(name, set()).add(getattr(node, "attr", ""))
                case _:
                    pass
    return attributes


def _compile(
    call: ast.Call | None, names: dict[str, Any], scope: list[ast.AST]
) -> tuple[re.Pattern[Any], ...]:
    if call is None or not call.args:
        return ()
    position = {"re.compile": 1, "re.split": 3, "re.sub": 4, "re.subn": 4}.get(ast.unparse(call.func), 2)
    flags = (*call.args[position:], *(item.value for item in call.keywords if item.arg == "flags"))
    try:
        values = _evaluate(ast.Tuple([call.args[0], *flags]), names, scope)
    except NameError:
        return ()
    return tuple(dict.fromkeys(re.compile(*arguments) for arguments in values))


class _Simplifier(ast.NodeTransformer):
    """Replaces escaped text with words, and each condition with a constant."""

    def __init__(self, *, condition: bool) -> None:
        self._condition = condition

    def visit_Call(self, node: ast.Call) -> ast.AST:
        if ast.unparse(node.func) == "re.escape":
            return ast.Constant("name")
        if ast.unparse(node).startswith("map(re.escape,"):
            return ast.Tuple([ast.Constant("name"), ast.Constant("other")])
        return self.generic_visit(node)

    def visit_IfExp(self, node: ast.IfExp) -> Any:
        return self.visit(node.body if self._condition else node.orelse)


def _evaluate(expression: ast.expr, names: dict[str, Any], scope: list[ast.AST]) -> list[Any]:
    """Return the values that an expression can have. Raises NameError."""
    trees = (_Simplifier(condition=each).visit(ast.parse(ast.unparse(expression))) for each in (True, False))
    values = []
    for source in dict.fromkeys(map(ast.unparse, trees)):
        try:
            values.append(eval(source, dict(names)))
        except NameError as error:
            if not (bindings := [*_iter_bindings(error.name or "", names, scope)]):
                raise
            for binding in bindings:
                values += _evaluate(ast.parse(source, mode="eval").body, names | binding, scope)
    return values


def _iter_bindings(name: str, names: dict[str, Any], scope: list[ast.AST]) -> Iterator[dict[str, Any]]:
    """Yield the local names after each assignment to `name`, and in each turn of a loop over it."""
    for node in scope:
        match node:
            case ast.arg(found) | ast.AugAssign(ast.Name(found)) if found == name:
                raise NameError(name)
            case ast.Assign([target], source) | ast.For(target, source) | ast.comprehension(target, source):
                if name not in {getattr(part, "id", "") for part in ast.walk(target)}:
                    continue
                for value in _evaluate(source, names, [other for other in scope if other is not node]):
                    for item in (value,) if isinstance(node, ast.Assign) else value:
                        bound: dict[str, Any] = {}
                        exec(f"{ast.unparse(target)} = value", {"value": item}, bound)
                        yield bound
            case _:
                pass
