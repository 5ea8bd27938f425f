"""Build hook that adds the console's terminal emulator and the files for setting up hosts to the wheel."""

import shutil
import sys
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

ROOT = Path(__file__).parent
sys.path[:0] = [str(ROOT / "packaging"), str(ROOT)]
from vendor import WITHOUT, fetch  # noqa: E402 - needs the path

from shoal.client.provision.wheel import HOST_FILES, HOST_FILES_DIR  # noqa: E402


class BuildWithVendored(build_py):
    """Adds the vendored JavaScript files and the host files to the build."""

    def run(self) -> None:
        if not self.editable_mode:
            # An earlier build may have left files that this version no longer has.
            shutil.rmtree(self.build_lib, ignore_errors=True)
        super().run()
        if self.editable_mode:
            return
        if problem := fetch(Path(self.build_lib) / "shoal" / "console" / "vendor"):
            self.warn(f"{WITHOUT}: {problem}")
        target = Path(self.build_lib) / HOST_FILES_DIR
        for name in HOST_FILES:
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy
            copy(ROOT / name, target / name)


setup(cmdclass={"build_py": BuildWithVendored})
