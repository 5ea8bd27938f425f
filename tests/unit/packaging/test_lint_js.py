"""packaging/lint_js.py checks new JavaScript files, and ignores errors in the exempt files they import."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
CONFIG = ROOT / "packaging" / "jslint"
EXEMPT = (CONFIG / "exempt.txt").read_text().splitlines()[1:]
IMPORTS = "".join(
    f'import "{file.removeprefix("shoal/console/page")}";\n'
    for file in EXEMPT
    if file.startswith("shoal/console/page/")
)
needs_tools = pytest.mark.skipif(
    not (ROOT / ".venv/jslint/.installed").exists(), reason="needs the tools that `make lint` installs"
)


def lint(directory, source):
    for file in EXEMPT:
        (directory / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / file, directory / file)
    (directory / "shoal/console/page/js/new.js").write_text(IMPORTS + source)
    command = (sys.executable, ROOT / "packaging/lint_js.py", directory)
    return subprocess.run(command, capture_output=True, text=True, check=False)


@needs_tools
def test_valid_file_passes(tmp_path):
    result = lint(
        tmp_path, 'import { element } from "./dom.js";\ndocument.body.append(element("p", {}, "ok"));\n'
    )
    assert (result.returncode, result.stderr) == (0, "")


@needs_tools
def test_invalid_file_fails_both_checks(tmp_path):
    result = lint(
        tmp_path, 'import { missing } from "/js/dom.js";\nvar count = Math.abs("1");\nmissing(count);\n'
    )
    assert result.returncode == 1
    assert "no-var" in result.stderr
    type_errors = [line for line in result.stderr.splitlines() if ": error TS" in line]
    assert [line.split()[2] for line in type_errors] == ["TS2305:", "TS2345:"]
    assert all(line.startswith("shoal/console/page/js/new.js(") for line in type_errors)


def test_lock_file_has_checksums_and_no_registry_urls():
    packages = json.loads((CONFIG / "package-lock.json").read_text())["packages"]
    assert [name for name, entry in packages.items() if "resolved" in entry] == []
    assert [name for name, entry in packages.items() if "integrity" not in entry] == [""]
