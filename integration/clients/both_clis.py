"""The shoal and docker commands, run on the same daemon."""

import os
import subprocess
import sys
from pathlib import Path

from testkit.forked_cli import shoal

ROOT = Path(__file__).resolve().parents[2]


class Clis:
    """Both commands, on the same daemon."""

    def __init__(self, socket: str, home: Path) -> None:
        self.socket, self.home = socket, home
        self.env = {**os.environ, "HOME": str(home), "PYTHONPATH": str(ROOT), "DOCKER_CONFIG": str(home)}

    def start(self, *line: str) -> subprocess.Popen[str]:
        """`shoal` beside the test."""
        return subprocess.Popen(
            [sys.executable, "-m", "shoal.cli.main", "-H", f"unix://{self.socket}", *line],
            env=self.env,
            cwd=self.home,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, program: str, *line: str, given: str = "") -> tuple[int, str, str]:
        words = ("-H", f"unix://{self.socket}", *line)
        if program == "docker":
            done = subprocess.run(
                ("docker", *words),
                input=given.encode(),
                env=self.env,
                cwd=self.home,
                capture_output=True,
                check=False,
            )
        else:
            done = shoal(*words, stdin=given.encode(), env=self.env, cwd=self.home)
        return done.returncode, done.stdout.decode(), done.stderr.decode()

    def shoal(self, *line: str, given: str = "") -> str:
        code, out, err = self.run("shoal", *line, given=given)
        assert code == 0, (line, out, err)
        return out.strip()

    def shoal_fails(self, *line: str, exits: int = 1) -> str:
        code, out, err = self.run("shoal", *line)
        assert code == exits, (line, out, err)
        return err.strip()
