"""packaging/setup.sh: what was not installed is not taken for installed the next time."""

import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
PYTHON = """\
#!/bin/sh
# A Python whose pip reaches nobody once it has installed some packages.
case "$1 $2" in
    -c*realpath*) echo "$0" ;;
    "-m venv") mkdir -p .venv/bin; cp "$0" .venv/bin/python ;;
    "-m pip") echo "WARNING: Location is a link"; echo "ERROR: no route to the index"; [ -e reachable ] ;;
esac
"""


def test_packages_that_could_not_be_had_end_it_and_are_tried_again(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "packaging", tmp_path / "packaging")
    (tmp_path / "shoal_common").mkdir()
    for name in ("pyproject.toml", "shoal_common/version.py", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "python").write_text(PYTHON)
    (tmp_path / "python").chmod(0o755)

    def run() -> subprocess.CompletedProcess[str]:
        env = {"PATH": f"{tmp_path}:/usr/bin:/bin", "PYTHON": str(tmp_path / "python")}
        return subprocess.run(
            (tmp_path / "packaging" / "setup.sh",), env=env, capture_output=True, text=True, check=False
        )

    failed = run()
    assert (failed.returncode, "no route to the index" in failed.stderr) == (1, True)
    (tmp_path / "reachable").touch()
    assert (run().returncode, run().stdout) == (0, ""), "the second time there is nothing to do"
