"""Command lines for the Python processes that Shoal starts.

By default, Python imports from its working directory, where an unrelated `manager.py` would replace Shoal's
package and run as root. No process that is started with these functions does so.
"""

import os
import sys
from collections.abc import Mapping

PACKAGE_ROOT = os.path.realpath(f"{__file__}/../../..")
"""Directory that contains Shoal's top-level packages."""


def build_python_command(*arguments: str, isolated: bool = False) -> tuple[str, ...]:
    """Return the argv that runs this interpreter with `arguments`.

    An isolated process ignores Python's environment variables and sees only the standard library. Start any
    other process with `build_python_environment`.
    """
    return (sys.executable, "-IS" if isolated else "-P", *arguments)


def build_python_environment(base: Mapping[str, str]) -> dict[str, str]:
    """Return `base` for a child that imports the same packages as this process, even from a source checkout.

    An inherited PYTHONPATH is dropped, because its empty and relative entries name the working directory.
    """
    return {**base, "PYTHONPATH": PACKAGE_ROOT}
