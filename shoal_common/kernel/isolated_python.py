"""Support for helper processes that run inside a container's filesystem.

Once a helper has entered, every path resolves inside the container. Helpers therefore start without
site-packages and must finish all imports first.
"""

import sys

from shoal_common.system.python import PACKAGE_ROOT, build_python_command

_BOOTSTRAP_CODE = (
    "import sys; sys.path.insert(0, sys.argv.pop(1)); from {module} import main; main(*sys.argv[1:])"
)


def build_helper_command(module: str, *args: str) -> tuple[str, ...]:
    """Return the argv that calls `main(*args)` of `module` in an isolated interpreter."""
    return build_python_command(
        "-c", _BOOTSTRAP_CODE.format(module=module), PACKAGE_ROOT, *args, isolated=True
    )


def disable_imports() -> None:
    """Block further imports, which could load code from the container."""
    sys.path.clear()
    sys.meta_path.clear()
