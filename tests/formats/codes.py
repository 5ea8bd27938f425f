"""Collects the codes that the daemon can report, as `KIND CODE` lines.

To record new codes: `python -m tests.formats.codes > tests/formats/codes.txt`.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

from manager.diagnostics.codes import PROBLEM_CODES
from shoal_common.api.update_codes import UpdateCode

ROOT = Path(__file__).parents[2]
PACKAGES = ("manager", "node_agent", "shoal/deploy/planner", "shoal_common", "worker")
POSITIONAL_CODES = {"Cause": ("cause", 0), "_to_causes": ("cause", 0), "_ChallengeError": ("error", 1)}
"""Callables that take a code as a positional argument, with its kind and position."""
CODE_FIELDS_KINDS = {"autoscaling": "cause", "processes_oom_killed": "cause", "escalate": "remediation"}
"""Kinds of the codes that handlers pass directly to `code_fields`. All others are problem codes."""


def literals(node: ast.AST | None) -> Iterator[str]:
    """Yield the non-empty string literals that an expression can evaluate to."""
    match node:
        case ast.Constant(value=str(value)) if value:
            yield value
        case ast.IfExp(body=first, orelse=second) | ast.BoolOp(values=[first, second]):
            yield from literals(first)
            yield from literals(second)


def codes_in(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Assign(targets=[ast.Name(id="code")]) | ast.AnnAssign(target=ast.Name(id="code")):
            yield from (f"error {code}" for code in literals(node.value))
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
            kind = "remediation" if name == "Remediation" else "error"
            for keyword in node.keywords:
                if keyword.arg == "code":
                    yield from (f"{kind} {code}" for code in literals(keyword.value))
            if name in POSITIONAL_CODES:
                kind, position = POSITIONAL_CODES[name]
                yield from (f"{kind} {code}" for code in literals(node.args[position]))
            if name == "code_fields":
                for code in literals(node.args[0]):
                    yield f"{CODE_FIELDS_KINDS.get(code, 'problem')} {code}"


def current_codes() -> set[str]:
    codes = {f"problem {code}" for code in PROBLEM_CODES.values()} | {f"update {code}" for code in UpdateCode}
    for package in PACKAGES:
        for path in (ROOT / package).rglob("*.py"):
            source = path.read_text()
            if "code" in source or "Cause(" in source:
                codes.update(code for node in ast.walk(ast.parse(source)) for code in codes_in(node))
    return codes


if __name__ == "__main__":
    sys.stdout.write("".join(f"{line}\n" for line in sorted(current_codes())))
