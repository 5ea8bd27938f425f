"""Keeps the idle containerd of an old Docker from using CPU time.

In containerd 1.6.20, the garbage collector wakes at an interval that is proportional to the
duration of a collection. On a tmpfs, that is a few milliseconds, and each idle engine uses over 1% of a core.
dockerd generates containerd's configuration and offers no setting for this, so a wrapper on PATH adds one.
"""

import shlex
import shutil
import tempfile
from pathlib import Path

_SCRIPT = """\
#!/bin/sh
# Only Docker 20 writes this table. Without a pause threshold, the interval is one second.
if [ "$1" = --config ] && grep -qF '[plugins.linux]' "$2" && ! grep -qF '[plugins.scheduler]' "$2"; then
    printf '[plugins.scheduler]\\npause_threshold = 0.0\\n' >> "$2"
fi
exec {containerd} "$@"
"""


def path_with_containerd_wrapper(path: str) -> str:
    """Return the search path `path`, preceded by a new temporary directory that has the wrapper."""
    containerd = shutil.which("containerd", path=path)
    if containerd is None:
        return path
    directory = Path(tempfile.mkdtemp(prefix="bin-"))
    wrapper = directory / "containerd"
    wrapper.write_text(_SCRIPT.format(containerd=shlex.quote(containerd)))
    wrapper.chmod(0o755)
    return f"{directory}:{path}"
