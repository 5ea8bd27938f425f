"""Runs ESLint and TypeScript's `checkJs` on every JavaScript file that is not in `jslint/exempt.txt`.

    .venv/bin/python packaging/lint_js.py [DIRECTORY]
    .venv/bin/python packaging/lint_js.py --install    only install the tools

The tools are installed from `jslint/package-lock.json` into `.venv/jslint` on first use, and run on the
Node.js that Playwright bundles. They only check files: the console has no build step.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Collection, Sequence
from pathlib import Path

from playwright._impl._driver import compute_driver_executable
from vendor import build_npm_environment, extract_error, find_npm

ROOT = Path(__file__).resolve().parents[1]
CONFIG = ROOT / "packaging" / "jslint"
TOOLS = ROOT / ".venv" / "jslint"
MODULES = TOOLS / "node_modules"
GENERATED = ("build", "dist", "shoal/console/vendor")
BROWSER_DIRECTORIES = ("shoal/console/", "integration/console/")
"""Files in these directories see the DOM's globals. All others see those of Node.js."""


def install_tools() -> None:
    """Install the locked packages unless they are up to date. Raises ValueError if that fails."""
    manifests = ("package.json", "package-lock.json")
    stamp, expected = TOOLS / ".installed", "".join((CONFIG / name).read_text() for name in manifests)
    if stamp.exists() and stamp.read_text() == expected:
        return
    TOOLS.mkdir(parents=True, exist_ok=True)
    stamp.unlink(missing_ok=True)
    for name in manifests:
        shutil.copy(CONFIG / name, TOOLS)
    with tempfile.TemporaryDirectory() as scratch:
        command = (*find_npm(Path(scratch)), "ci", "--include=dev", "--ignore-scripts", "--no-audit")
        result = subprocess.run(
            command, cwd=TOOLS, env=build_npm_environment(), capture_output=True, text=True, check=False
        )
    if result.returncode:
        raise ValueError(f"`npm ci` failed in {TOOLS}: {extract_error(result)}")
    stamp.write_text(expected)


def find_files(root: Path) -> set[str]:
    """Return the relative paths of all JavaScript source files, whether or not git tracks them."""
    files = set[str]()
    for directory, children, names in os.walk(root):
        parent = Path(directory).relative_to(root)
        children[:] = [
            name
            for name in children
            if not name.startswith(".") and name != "node_modules" and str(parent / name) not in GENERATED
        ]
        files.update(str(parent / name) for name in names if name.endswith((".js", ".mjs", ".cjs")))
    return files


def run_tool(root: Path, script: str, *arguments: str | Path) -> tuple[int, str]:
    """Run a script from node_modules, and return its exit code and output."""
    command = (compute_driver_executable()[0], MODULES / script, *arguments)
    result = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    return result.returncode, result.stdout + result.stderr


def run_eslint(root: Path, files: Sequence[str]) -> str:
    """Return ESLint's errors, or an empty string."""
    if not files:
        return ""
    # The configuration must be next to node_modules for its imports to resolve.
    with tempfile.TemporaryDirectory(dir=TOOLS) as scratch:
        config = shutil.copy(CONFIG / "eslint.config.mjs", scratch)
        code, output = run_tool(root, "eslint/bin/eslint.js", "--config", config, "--max-warnings=0", *files)
    return (output or f"ESLint exited with code {code}\n") if code else ""


def run_tsc(root: Path, files: Sequence[str], exempt: Collection[str], *, is_browser: bool) -> str:
    """Return TypeScript's errors, except those in exempt files, or an empty string."""
    if not files:
        return ""
    options = {
        "allowJs": True,
        "checkJs": True,
        "noEmit": True,
        "strict": True,
        "skipLibCheck": True,
        "target": "esnext",
        "module": "preserve",
        "moduleDetection": "force",
        "lib": ["esnext", "dom"] if is_browser else ["esnext"],
        "types": [] if is_browser else ["node"],
        "typeRoots": [f"{MODULES}/@types"],
        "paths": {
            "/vendor/*": [f"{root}/shoal/console/vendor/*"],
            "/*": [f"{root}/shoal/console/page/*"],
            "@eslint/js": [f"{MODULES}/@eslint/js"],
        },
    }
    with tempfile.TemporaryDirectory() as scratch:
        project = Path(scratch, "tsconfig.json")
        project.write_text(
            json.dumps({"compilerOptions": options, "files": [str(root / file) for file in files]})
        )
        code, output = run_tool(root, "typescript/bin/tsc", "--project", project, "--pretty", "false")
    if code and not output:
        return f"tsc exited with code {code}\n"
    # tsc also checks every imported file. Each diagnostic is `FILE(LINE,COLUMN): ...` plus indented lines.
    diagnostics = re.split(r"^(?=\S)", output, flags=re.MULTILINE)
    ignored = (*(f"{file}(" for file in exempt), *(f"{directory}/" for directory in GENERATED))
    return "".join(diagnostic for diagnostic in diagnostics if not diagnostic.startswith(ignored))


def main() -> int:
    """Return 1 if a check fails or cannot run."""
    try:
        install_tools()
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        sys.stderr.write(f"cannot install ESLint and TypeScript: {error}\n")
        return 1
    if sys.argv[1:] == ["--install"]:
        return 0
    root = Path(sys.argv[1]).resolve() if sys.argv[1:] else ROOT
    lines = (CONFIG / "exempt.txt").read_text().splitlines()
    exempt = {line for line in lines if line and not line.startswith("#")}
    files = sorted(find_files(root) - exempt)
    browser_files = [file for file in files if file.startswith(BROWSER_DIRECTORIES)]
    node_files = [file for file in files if file not in browser_files]
    errors = [
        *(
            f"{file} does not exist. Remove it from packaging/jslint/exempt.txt\n"
            for file in sorted(exempt)
            if not (root / file).exists()
        ),
        run_eslint(root, files),
        run_tsc(root, browser_files, exempt, is_browser=True),
        run_tsc(root, node_files, exempt, is_browser=False),
    ]
    sys.stderr.write("".join(errors))
    return int(any(errors))


if __name__ == "__main__":
    sys.exit(main())
