"""Runs the code blocks of a guide as a reader would, on a computer that is not a node."""

import os
import re
import subprocess
import sys
import textwrap
from collections.abc import Mapping
from pathlib import Path

from testkit.cluster_rig import REPOSITORY
from testkit.netlab import Host

_BLOCK = re.compile(r"([^\n]*)\n\n *```(\w+)\n(.*?)```", re.DOTALL)


class Guide:
    """Saves the page's files in `directory`. On exit, fails if one of its shell blocks was not run."""

    def __init__(self, name: str, host: Host, directory: Path, substitutions: Mapping[str, str]) -> None:
        self._host, self.directory = host, directory
        text = (REPOSITORY / "docs" / "guides" / name).read_text()
        for placeholder, value in substitutions.items():
            text = text.replace(placeholder, value)
        blocks = _BLOCK.findall(text)
        assert len(blocks) == text.count("```") / 2
        self._scripts = [textwrap.dedent(block) for _, language, block in blocks if language == "sh"]
        self._unused = set(self._scripts)
        for introduction, _, block in blocks:
            if match := re.fullmatch(r"Save this file as `(.+)`:", introduction):
                (directory / match[1]).write_text(block)

    def __enter__(self) -> "Guide":
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        assert error_type or not self._unused, f"these blocks were not run: {self._unused}"

    def run(self, excerpt: str, *, status: int = 0, **variables: str) -> str:
        """Run the only block that contains `excerpt`."""
        (script,) = (script for script in self._scripts if excerpt in script)
        self._unused.discard(script)
        return self.shell(script, status=status, **variables)

    def shell(self, script: str, *, status: int = 0, **variables: str) -> str:
        """Return a script's standard output, or its errors if it is expected to fail."""
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        result = subprocess.run(
            self._host.command("sh", "-ec", script),
            env={"PATH": path, "HOME": str(self.directory), **variables},
            cwd=self.directory,
            input="",
            capture_output=True,
            text=True,
            check=False,
        )
        print(f"$ {script.strip()}\n{result.stdout}{result.stderr}", flush=True)
        assert result.returncode == status, result.stderr
        return result.stderr if status else result.stdout
