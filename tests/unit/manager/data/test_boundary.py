"""Outside the data model, validation and assignments, no manager module reads a mount or the sticky label."""

import ast
from pathlib import Path

import manager

ROOT = Path(manager.__file__).parent
INTERPRETERS = ("data/", "controlapi/", "access/", "dispatcher/assign.py")
COPIERS = ("store/indexes.py", "store/service_keys.py", "queries/services/template_equivalence.py")
"""They index or compare specs as they are written."""
ATTRIBUTES = {"mounts", "mount"}
NAMES = {"STICKY_LABEL", "get_sticky_label", "get_replica_mounts"}


def find_readers(source):
    return [
        node.lineno
        for node in ast.walk(ast.parse(source))
        if (isinstance(node, ast.Attribute) and node.attr in ATTRIBUTES)
        or (isinstance(node, ast.alias) and node.name in NAMES)
    ]


def test_other_modules_ask_the_data_model():
    sources = {str(path.relative_to(ROOT)): path.read_text() for path in ROOT.rglob("*.py")}
    suspects = {
        name: source
        for name, source in sources.items()
        if not name.startswith((*INTERPRETERS, *COPIERS)) and ("mount" in source or "STICKY" in source)
    }
    assert {name: lines for name, source in suspects.items() if (lines := find_readers(source))} == {}
    assert find_readers(sources["data/mounts.py"])
