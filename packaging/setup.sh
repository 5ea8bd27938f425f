#!/bin/sh
# Prepare this directory for development: create .venv, and install the system packages of the given groups.
#
#     packaging/setup.sh [GROUP...]    the groups are those of packages.sh
#
# The groups of `make demo` and `make test`, demo and smoke, install no development tools.
set -eu
cd "$(dirname "$0")/.."

# Prefer the newest Python, and then the distribution's, which is built with optimizations.
. packaging/python.sh
candidates="python3.15 /usr/bin/python3 python3.14 python3.13 python3.12 python3.11 python3"
if [ -z "${PYTHON:-}" ] && ! check_python /usr/bin/python3 >/dev/null; then
    # Another interpreter will do, unless system packages are about to be installed anyway.
    # shellcheck disable=SC2086
    if ! other=$(find_python $candidates) || { [ $# != 0 ] && [ -z "$("$other" -I testkit/privileges.py)" ]; }; then
        packaging/packages.sh python
    fi
fi
# shellcheck disable=SC2086
python=$(find_python $candidates) || { echo "$python" >&2; exit 1; }
# The tests also run as other users, who may be unable to follow a link in this user's home directory.
python=$("$python" -c 'import os, sys; print(os.path.realpath(sys.executable))')

needs_tools=yes
case $* in
    demo | smoke)
        needs_tools=""
        if [ "$1" = smoke ] && ! command -v git >/dev/null; then
            packaging/packages.sh git
            command -v git >/dev/null || { echo "The tests need Git. Install it, and try again." >&2; exit 1; }
        fi
        # Where containers can't run, tasks are plain processes, which need no system packages.
        [ -z "$("$python" -I testkit/privileges.py)" ] || set --
        ;;
esac

packages=""
if [ $# != 0 ]; then
    packaging/packages.sh "$@" & # in parallel with the Python packages
    packages=$!
fi

install_extras() {
    if ! said=$(packaging/pip_install.sh .venv/bin/python -e ".[$1]" 2>&1); then
        echo "$said" >&2
        wait
        exit 1
    fi
    echo "$said" | grep -v -e '^WARNING: Location' -e '^$' || true
}

stamp=.venv/.installed
wanted=$(cat pyproject.toml shoal_common/version.py constraints.txt packaging/setup.sh packaging/vendor.py | cksum)${PYTHON:-}
if [ ! -f "$stamp" ] || [ "$(cat "$stamp")" != "$wanted" ]; then
    if [ -e .venv ] && [ ! -w .venv ]; then
        echo "Cannot update .venv, which another user created. Remove it with \`sudo make clean\`, and try again." >&2
        exit 1
    fi
    echo "Installing Python packages into .venv"
    "$python" -m venv --clear .venv  # what we need no more goes, too
    # uv ignores pip's configuration, so it is not used if that selects a mirror or forbids the index.
    if ! .venv/bin/python -m pip config list | grep -qE '\.(index-url|no-index)='; then
        .venv/bin/python -m pip install --quiet --only-binary :all: -c constraints.txt uv >/dev/null 2>&1 || true
    fi
    install_extras test
    .venv/bin/python -c 'import grpc, msgspec, lmdb, uvloop, pytest'
    echo "$wanted" > "$stamp"
fi
if [ -n "$needs_tools" ] && [ ! -f .venv/.tools ]; then
    echo "Installing development tools into .venv"
    .venv/bin/python packaging/vendor.py shoal/console/vendor &
    download=$!
    install_extras dev,docs
    wait $download || true
    touch .venv/.tools
fi
[ -z "$packages" ] || wait "$packages"
