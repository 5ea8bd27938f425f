"""A gate names a fixed level. One that compared with FEATURE_LEVEL would close again in the next upgrade."""

import ast
from pathlib import Path

import pytest

from shoal_common.api import features

ROOT = Path(__file__).parents[2]
PACKAGES = ("manager", "node_agent", "shoal", "shoal_common", "stack_specs", "worker")


def find_comparisons(source):
    """Return the line of each comparison that involves FEATURE_LEVEL."""
    return [
        node.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Compare)
        and any(
            "FEATURE_LEVEL" in (getattr(part, "id", ""), getattr(part, "attr", "")) for part in ast.walk(node)
        )
    ]


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("snapshot.feature_level < FEATURE_LEVEL", [1]),
        ("features.FEATURE_LEVEL - 1 >= level", [1]),
        ("MIN_FEATURE_LEVEL <= level < LEVEL_3_0", []),
    ],
)
def test_comparisons_are_found(source, lines):
    assert find_comparisons(source) == lines


def test_no_gate_compares_with_the_level_of_this_build():
    found = [
        str(path.relative_to(ROOT))
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        if "FEATURE_LEVEL" in (source := path.read_text())
        for _ in find_comparisons(source)
    ]
    assert found == ["node_agent/config.py"]  # the valid range of the feature-level setting


def test_no_fixed_level_outlives_the_nodes_that_lack_it():
    levels = [level for name, level in vars(features).items() if name.startswith("LEVEL_")]
    assert all(features.MIN_FEATURE_LEVEL < level <= features.FEATURE_LEVEL for level in levels)
