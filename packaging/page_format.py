"""Format the console's JavaScript modules with Prettier.

    .venv/bin/python packaging/page_format.py            format in place
    .venv/bin/python packaging/page_format.py --check    list unformatted files

Prettier is fetched from npm and runs on the Node.js bundled with Playwright, which the console tests already
require.
"""

import subprocess
import sys
from pathlib import Path

from playwright._impl._driver import compute_driver_executable
from vendor import Kept, fetch

ROOT = Path(__file__).resolve().parents[1]
FOLDERS = ("shoal/console/page", "integration", "packaging", "testkit")
PRETTIER = Kept(
    "prettier@3.10.3",
    "0539c8965b8a0da35e8697aac662dd9c65b3a90ca6929f40edb934a0f70a05e5da4c6ade55ad0a73f5a6bbf4f56da28d09bc6f0cf05509a44fe191827cbd7a40",
    {
        "standalone.mjs": "standalone.mjs",
        "plugins/babel.mjs": "babel.mjs",
        "plugins/estree.mjs": "estree.mjs",
    },
)


def main() -> int:
    """Return 1 if `--check` finds unformatted files."""
    is_check = "--check" in sys.argv[1:]
    prettier_dir = ROOT / ".venv" / "prettier"
    if error := fetch(prettier_dir, (PRETTIER,)):
        sys.stderr.write(f"cannot format the console's JavaScript modules: {error}\n")
        return 0  # don't block the remaining checks

    files = [file for name in FOLDERS for file in sorted((ROOT / name).rglob("*.*js"))]
    node = compute_driver_executable()[0]
    script = ROOT / "packaging" / "page_format.mjs"
    command = (node, script, prettier_dir, "check" if is_check else "write", *files)
    changed = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    if is_check and changed:
        sys.stderr.write(f"Run `make format` to format the following files:\n{changed}")
    return int(is_check and bool(changed))


if __name__ == "__main__":
    sys.exit(main())
