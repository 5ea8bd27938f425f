"""Which changes invalidate the result of a part of `make release-check`.

Every file counts, except for the test code that the part doesn't use, and for the manual if its tests don't read it.
"""

import re
import subprocess
from pathlib import Path

LOG = ".release-check"
_BOOKKEEPING = (LOG, "docs/design/testing.md", "testkit/release_inputs.py")
"""These files record or judge the results, and have no effect on a part's tests."""
_DIRECTORIES = {
    "chaos": "integration/chaos",
    "sim": "tests/sim",
    "soak-unit": "tests",
    "soak-(.*)": r"integration/\1",
    "test-(apps|guides|rollouts)": r"integration/\1",
    "test-backup-faults": "integration/backup_faults",
    "test-newest-engine": "integration",
    "test-used-machine": "tests integration/smoke",
    "test-week": "integration/apps/test_week.py integration/week",
    "test-vm.*": "integration/vm",
}
"""The directories with each part's tests. Any other part depends on all tests."""
_TEST_CODE = ("tests", "integration", "bench")
_READS_MANUAL = r'"docs["/]|\.md"|(testkit|integration)\.(guides|surroundings|transcripts)'


def find_changed_inputs(target: str, commit: str) -> list[str] | None:
    """Return the part's files that differ between the commit and the working tree, or None if Git can't tell."""
    try:
        changed = _git("diff", "--name-only", "--no-renames", "-z", commit, "--")
        changed += _git("ls-files", "--others", "--exclude-standard", "-z")
        paths = [Path(name) for name in changed.split("\0") if name and name not in _BOOKKEEPING]
        if not paths:
            return []
        directories = _find_directories(target)
        reads_manual = bool(_git("grep", "-lE", _READS_MANUAL, "--", *directories))
        unused = _find_unused_test_code(directories, paths)
    except subprocess.CalledProcessError:
        return None

    def is_input(path: Path) -> bool:
        if path.parts[0] in ("docs", "mkdocs.yml") or path.parts[0].endswith(".md"):
            return reads_manual
        return path not in unused

    return [str(path) for path in paths if is_input(path)]


def _find_unused_test_code(directories: list[str], changed: list[Path]) -> set[Path]:
    """Return the other parts' modules that nothing in this part names, directly or through other modules."""
    files = {Path(name) for name in _git("ls-files", "-z", "--", *_TEST_CODE, "testkit").split("\0")} | set(
        changed
    )
    modules = {path for path in files if path.suffix == ".py" and str(path) not in _BOOKKEEPING}
    pending = {
        path
        for path in modules
        if any(map(path.is_relative_to, (*directories, "testkit")))
        or (
            path.name == "conftest.py" and any(Path(name).is_relative_to(path.parent) for name in directories)
        )
    }
    unused = set(filter(_is_loaded_by_name, modules - pending))
    while pending:
        user = pending.pop()
        named = unused & _find_named_modules(user)
        unused -= named
        pending |= named
    return unused


def _find_named_modules(user: Path) -> set[Path]:
    """Return the paths that the file's imports, `python -m` arguments and script names could refer to."""
    text = user.read_text() if user.exists() else ""
    names = re.findall(rf"\b(?:{'|'.join(_TEST_CODE)})(?:[./](?!py\b)\w+)+", text)
    for package, members in re.findall(r"from ([\w.]+) import (\([^)]*|.*)", text):
        names += [f"{package}.{member}" for member in re.findall(r"\w+", members)]
    scripts = {parent / name for name in re.findall(r"\b[\w/]+\.py\b", text) for parent in user.parents}
    return scripts | {Path(name.replace(".", "/") + ".py") for name in names}


def _is_loaded_by_name(path: Path) -> bool:
    """An area's subdirectories contain sample applications, which tests copy as a whole."""
    is_sample = path.parts[0] == "integration" and len(path.parts) > 3
    return path.parts[0] in _TEST_CODE and not is_sample and not path.name.startswith("__")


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
