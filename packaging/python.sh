# Sourced by install.sh and setup.sh, which define `fail`: provides Python and a C compiler.
#
# A host without a suitable Python gets one from the uv that constraints.txt pins, which fixes its version and
# checksum. Each version of uv has a directory of its own, so it never changes an interpreter that is in use:
#
#     DIRECTORY/uv-VERSION/uv
#     DIRECTORY/uv-VERSION/cpython-*/

PYTHON_VERSION=3.15

# Prints why the interpreter $1 is unsuitable, and fails. Any Python 3 must be able to parse this.
check_python() {
    "$1" -c '
import importlib, os, sys, sysconfig
if "%d.%d" % sys.version_info[:2] != sys.argv[1]:
    sys.exit("it is version %d.%d" % sys.version_info[:2])
if sysconfig.get_config_var("Py_GIL_DISABLED"):
    sys.exit("it is a free-threaded build")
for module in ("ensurepip", "ctypes", "ssl", "zlib", "lzma", "bz2"):
    try:
        importlib.import_module(module)
    except ImportError:
        sys.exit("it lacks the module " + module)
import ctypes
for function in ("syscall", "memfd_create", "setns"):
    if not hasattr(ctypes.CDLL(None), function):
        sys.exit("its C library lacks " + function)
if not os.path.exists(os.path.join(sysconfig.get_path("include"), "Python.h")):
    sys.exit("it lacks the header files for compiling modules")
' $PYTHON_VERSION 2>&1
}

# Prints the program behind any links, shims and virtual environments.
resolve_python() { "$1" -c 'import os, sys; print(os.path.realpath(sys._base_executable))'; }

# select_python DIRECTORY CANDIDATE...
# Sets `python` to $PYTHON, or else to the first suitable candidate or program in PATH, or else to one from uv.
select_python() {
    directory=$(realpath -m -- "$1")
    shift
    if [ -n "${PYTHON:-}" ]; then
        reason=$(check_python "$PYTHON") ||
            fail "cannot use $PYTHON: $reason. Set PYTHON to a complete Python $PYTHON_VERSION, or unset it to have one installed"
        python=$(resolve_python "$PYTHON")
        return
    fi
    set -- "$@" python$PYTHON_VERSION python3 /usr/bin/python3
    for candidate in "$@"; do
        check_python "$candidate" >/dev/null || continue
        python=$(resolve_python "$candidate")
        case $python in "$directory"/*) ;; *) return ;; esac # Shoal's own may be outdated
    done
    pin=$(sed -n 's/^uv==\([0-9.]*\).*/\1/p' constraints.txt)
    managed=$directory/uv-$pin
    [ -x "$managed/uv" ] || fetch_uv "$@"
    # A failed upgrade shows only the last two lines, so each message has the whole fix.
    run_uv install --quiet --no-bin --upgrade --system-certs ||
        fail "cannot download Python $PYTHON_VERSION. Let this host reach uv's downloads, set python-install-mirror in /etc/uv/uv.toml, or put a python$PYTHON_VERSION with its headers in /usr/local/bin"
    python=$(run_uv find --system --managed-python --resolve-links)
    reason=$(check_python "$python") || fail "cannot use $python: $reason. Delete $managed, and try again"
}

run_uv() { UV_PYTHON_INSTALL_DIR=$managed "$managed/uv" --no-cache --directory / python "$@" $PYTHON_VERSION; }

# Installs uv with the pip of one of the given interpreters.
fetch_uv() {
    echo "Installing Python $PYTHON_VERSION in $directory"
    rm -rf "$managed/.venv" "$managed/.download"
    find_venv "$@" || create_venv "$managed/.venv" "$@"
    "$candidate" -m pip install --quiet --disable-pip-version-check --only-binary :all: --target "$managed/.download" "uv==$pin" ||
        fail "cannot download uv $pin, which installs Python $PYTHON_VERSION. Let this host reach a package index, or set index-url in /etc/pip.conf"
    sync "$managed/.download/bin/uv"
    mv "$managed/.download/bin/uv" "$managed/uv"
    rm -rf "$managed/.venv" "$managed/.download"
}

# Sets `candidate` to an interpreter of a virtual environment with pip, as in an upgrade. Creating one takes seconds.
find_venv() {
    for candidate in "$@"; do
        if "$candidate" -c 'import ssl, sys; sys.exit(sys.prefix == sys.base_prefix)' 2>/dev/null &&
            "$candidate" -m pip --version >/dev/null 2>&1; then return; fi
    done
    return 1
}

# create_venv DIRECTORY CANDIDATE...
# Sets `candidate` to the interpreter of the new environment.
create_venv() {
    venv=$1
    shift
    if ! find_python_with_pip "$@"; then
        install_packages python
        find_python_with_pip "$@" ||
            fail "cannot install Python $PYTHON_VERSION without a python3 that has the module venv. Install it as root (Debian: apt-get install python3-venv)"
    fi
    "$candidate" -m venv "$venv"
    candidate=$venv/bin/python
}

find_python_with_pip() {
    for candidate in "$@"; do
        if "$candidate" -c 'import ensurepip, ssl, venv' 2>/dev/null; then return; fi
    done
    return 1
}

# Removes the interpreters in the directory $1 that no process uses, and no virtual environment next to it. That
# includes the copy to which an upgrade can return.
remove_unused_pythons() {
    directory=$(realpath -m -- "$1")
    used=$(
        for link in "${1%/*}"/*/bin/python "${1%/*}"/.[!.]*/bin/python; do readlink -f "$link" || true; done
        find /proc/[0-9]*/exe -printf '%l\n' 2>/dev/null || true
    )
    for path in "$directory"/uv-* "$directory"/uv-*/cpython-*; do
        [ -d "$path" ] && [ ! -L "$path" ] || continue
        case $used in *"$path/"*) ;; *) rm -rf "$path" ;; esac
    done
    rmdir "$directory" 2>/dev/null || true
}

can_compile() {
    "$1" -c '
import os, shlex, subprocess, sysconfig
compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
subprocess.run([*compiler, "-fsyntax-only", "-xc", "-"], input=b"#include <stdio.h>\n", check=True)
' >/dev/null 2>&1
}

# Installs a C compiler if the virtual environment of the interpreter $1 needs one. `immutables` publishes no
# wheel for this Python, but the environment may have the package already, or the host's index may have a wheel.
require_compiler() {
    if can_compile "$1" || "$1" -m pip install --only-binary :all: -c constraints.txt immutables >/dev/null 2>&1; then
        return
    fi
    echo "One Python package needs a C compiler."
    install_packages compiler
    can_compile "$1" ||
        fail "cannot compile the package immutables. As root, install a C compiler and the C library's headers (Debian: apt-get install gcc libc6-dev)"
}

# Tries to install a group of packages.sh. An upgrade that times out kills this process group and closes its
# output. Either would interrupt dpkg, which therefore gets its own session and writes to a file.
install_packages() {
    log=$(mktemp)
    if (cd / && exec setsid --wait sh "$OLDPWD/packaging/packages.sh" "$1") </dev/null >"$log" 2>&1; then
        cat "$log"
    else
        sed '/^packages.sh: cannot install/d' "$log" >&2 # leaves apt's reason as the last line
    fi
    rm -f "$log"
}
