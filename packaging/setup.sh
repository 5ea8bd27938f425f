#!/bin/sh
# Prepare this directory for development: create .venv, and install the system packages of the given groups.
#
#     packaging/setup.sh [GROUP...]    the groups are those of packages.sh
#
# The groups of `make demo` and `make test`, demo and smoke, install no development tools.
set -eu
cd "$(dirname "$0")/.."

fail() { echo "setup.sh: $*" >&2; exit 1; }
. packaging/python.sh

stamp=.venv/.installed
wanted=$(cat pyproject.toml shoal_common/version.py constraints.txt packaging/setup.sh packaging/vendor.py | cksum)${PYTHON:-}
if [ -f "$stamp" ] && [ "$(cat "$stamp")" = "$wanted" ] && [ -x .venv/bin/python ]; then
    is_current=yes python=.venv/bin/python
else
    is_current=""
    if [ -e .venv ] && [ ! -w .venv ]; then
        fail "cannot update .venv, which another user created. Remove it with \`sudo make clean\`, and try again"
    fi
    # uv's default directory may be closed to the other users that the tests run as.
    select_python "$PWD/.python" .venv/bin/python
fi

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

if [ -z "$is_current" ]; then
    echo "Installing Python packages into .venv"
    "$python" -m venv --clear .venv # also removes the packages that are no longer needed
    remove_unused_pythons "$PWD/.python"
    require_compiler .venv/bin/python
fi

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

if [ -z "$is_current" ]; then
    # uv ignores pip's configuration, so it is not used if that selects a mirror or forbids the index.
    if ! .venv/bin/python -m pip config list | grep -qE '\.(index-url|no-index)='; then
        .venv/bin/python -m pip install --quiet --only-binary :all: -c constraints.txt uv >/dev/null 2>&1 || true
    fi
    install_extras test
    .venv/bin/python -c 'import grpc, immutables._map, msgspec, lmdb, uvloop, pytest'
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
