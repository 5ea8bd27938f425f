"""Which changes invalidate the result of a part of `make release-check`.

Every file counts, except for other parts' test modules, and for the manual if the part's tests don't read it.
"""

import re
import subprocess
from pathlib import PurePath

LOG = ".release-check"
_GENERATED = (LOG, "docs/design/testing.md")
"""The checks themselves write these files."""
_DIRECTORIES = {
    "chaos": "integration/chaos",
    "sim": "tests/sim",
    "soak-unit": "tests",
    "soak-(.*)": r"integration/\1",
    "test-(apps|guides|rollouts)": r"integration/\1",
    "test-backup-faults": "integration/backup_faults",
    "test-newest-engine": "integration",
    "test-used-machine": "tests integration/smoke",
    "test-vm.*": "integration/vm",
}
"""The directories with each part's tests. Any other part depends on all tests."""
_READS_MANUAL = r'"docs["/]|\.md"|(testkit|integration)\.(guides|surroundings|transcripts)'


def find_changed_inputs(target: str, commit: str) -> list[str] | None:
    """Return the part's files that differ between the commit and the working tree, or None if Git can't tell."""
    try:
        changed = _git("diff", "--name-only", "--no-renames", "-z", commit, "--")
        changed += _git("ls-files", "--others", "--exclude-standard", "-z")
        paths = [PurePath(name) for name in changed.split("\0") if name and name not in _GENERATED]
        if not paths:
            return []
        directories = _find_directories(target)
        reads_manual = bool(_git("grep", "-lE", _READS_MANUAL, "--", *directories))
        imports = _git("grep", "-hE", r"^ *(from|import) .*\btest_", "--", "*.py")
    except subprocess.CalledProcessError:
        return None
    imported = set(re.findall(r"test_\w+", imports))

    def is_input(path: PurePath) -> bool:
        if any(map(path.is_relative_to, directories)):
            return True
        if path.parts[0] in ("docs", "mkdocs.yml") or path.parts[0].endswith(".md"):
            return reads_manual
        return not path.match("test_*.py") or path.stem in imported

    return [str(path) for path in paths if is_input(path)]


def _find_directories(target: str) -> list[str]:
    for pattern, directories in _DIRECTORIES.items():
        if match := re.fullmatch(pattern, target):
            return match.expand(directories).split()
    return ["tests", "integration"]


def _git(command: str, *arguments: str) -> str:
    result = subprocess.run(("git", command, *arguments), capture_output=True, text=True, check=False)
    if (command, result.returncode) != ("grep", 1):  # no match
        result.check_returncode()
    return result.stdout
