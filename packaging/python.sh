# Sourced by install.sh and setup.sh: selects a Python interpreter that can run Shoal.

# Prints why the interpreter $1 is unsuitable, and fails.
check_python() {
    "$1" -c '
import importlib, sys
if not (3, 11) <= sys.version_info[:2] <= (3, 15):
    sys.exit("it is version %d.%d" % sys.version_info[:2])
for module in ("ensurepip", "ctypes", "ssl", "zlib", "lzma", "bz2"):
    try:
        importlib.import_module(module)
    except ImportError:
        sys.exit("it lacks the module " + module)
import ctypes, os, shutil, sysconfig
for function in ("syscall", "memfd_create", "setns"):
    if not hasattr(ctypes.CDLL(None), function):
        sys.exit("its C library lacks " + function)
headers = os.path.join(sysconfig.get_path("include"), "Python.h")
if sys.version_info >= (3, 14) and not (shutil.which("gcc") and os.path.exists(headers)):
    sys.exit("from 3.14 on, one dependency is compiled, which needs gcc and python3-dev")
' 2>&1
}

# Prints $PYTHON, or else the first suitable interpreter among the arguments. On failure, prints the reason.
find_python() {
    needs="Shoal needs Python 3.11 to 3.15 with venv"
    if [ -n "${PYTHON:-}" ]; then
        if reason=$(check_python "$PYTHON"); then echo "$PYTHON"; return; fi
        echo "cannot use $PYTHON: $reason. $needs: set PYTHON to another interpreter, or unset it"
        return 1
    fi
    for candidate in "$@"; do
        if check_python "$candidate" >/dev/null; then echo "$candidate"; return; fi
    done
    if command -v apt-get >/dev/null; then
        fix="run packaging/packages.sh as root"
    elif command -v dnf >/dev/null; then
        fix="run \`dnf install python3.12\` as root"
    else
        fix="install it with the host's package manager"
    fi
    echo "cannot use python3: $(check_python python3). $needs: $fix, or set PYTHON=/path/to/python"
    return 1
}
