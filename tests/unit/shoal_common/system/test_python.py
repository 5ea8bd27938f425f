"""No Python process that Shoal starts imports from the working directory."""

import subprocess
from pathlib import Path

import pytest

from shoal_common.system.python import PACKAGE_ROOT, build_python_command, build_python_environment

INTERPRETER_USERS = {
    "shoal_common/system/python.py",
    # Look for `shoald` next to the interpreter.
    "shoal/cli/commands/cluster/adopt.py",
    "shoal/cli/commands/cluster/doctor.py",
    # Repeats its own command line.
    "shoal/cli/output.py",
    # Standalone scripts, which cannot import Shoal and use -I.
    "node_agent/upgrade/installer.py",
    "worker/volumes/fs_snapshot.py",
}


@pytest.mark.parametrize("isolated", [False, True])
def test_working_directory_is_not_imported(tmp_path, isolated):
    (tmp_path / "json.py").write_text("raise SystemExit(1)")
    inherited = {"PYTHONPATH": ":."}
    environment = inherited if isolated else build_python_environment(inherited)
    command = build_python_command("-c", "import json", isolated=isolated)
    assert subprocess.run(command, cwd=tmp_path, env=environment, check=False).returncode == 0


def test_command_lines_are_built_in_one_place():
    root = Path(PACKAGE_ROOT)
    packages = {path.parent.name for path in root.glob("*/__init__.py")}
    users = {
        str(path.relative_to(root))
        for package in packages - {"bench", "integration", "packaging", "testkit", "tests"}
        for path in (root / package).rglob("*.py")
        if b"sys.executable" in path.read_bytes()
    }
    assert users == INTERPRETER_USERS
