#!/bin/sh
# Install Shoal on this host: a venv in /opt/shoal (or PREFIX), shoal and shoald in /usr/local/bin, and the systemd units.
# Run it again to upgrade the existing installation in place. If needed, it first installs Python in the directory
# shoal-python next to PREFIX, and a C compiler. PYTHON selects an interpreter instead.
#
#     packaging/install.sh          from this checkout
#     packaging/install.sh WHEEL    from a wheel. BUILD_ID, if set, is recorded once the installation is complete
#
# `shoal cluster upgrade` runs the two halves separately. Earlier versions call them, so they must keep working:
#
#     packaging/install.sh --files WHEEL    leaves the links and the units, and fails unless this version keeps STATE_FORMAT
#     packaging/install.sh --units          changes only the links and the units
set -eu
umask 022
fail() { echo "install.sh: $*" >&2; exit 1; }
part=""
case ${1:-} in --files | --units) part=$1; shift ;; esac
wheel=""
if [ $# != 0 ]; then
    [ -f "$1" ] || fail "$1 is not a wheel file"
    wheel=$(realpath -- "$1")
fi
cd "$(dirname "$0")/.."
[ "$(id -u)" = 0 ] || fail "must run as root"

before=$(readlink /usr/local/bin/shoald || true)
before=${before%/bin/shoald}
prefix=${PREFIX:-${before:-/opt/shoal}}
prefix=${prefix%/}
case $prefix in
    /*[!A-Za-z0-9/._+@,\ -]*) fail "PREFIX=$prefix contains characters that are not supported in a systemd unit: use only letters, digits and ._+@,-" ;;
    /usr | /usr/local | /*/shoal-python | /shoal-python) fail "$prefix is shared with other software: use a dedicated directory, such as PREFIX=$prefix/shoal" ;;
    /*) ;;
    *) fail "PREFIX=$prefix is invalid: use the absolute path of a dedicated directory" ;;
esac
holds=$(ls -A "$prefix" 2>/dev/null || true)
# From Python 3.13 on, a venv has a file for git, which earlier versions of purge.sh left there.
if [ "$holds" = .gitignore ] && grep -q '^# Created by venv' "$prefix/.gitignore"; then holds=""; fi
if [ -n "$holds" ] && [ ! -e "$prefix/pyvenv.cfg" ]; then
    fail "$prefix exists and is not an empty directory: use a dedicated directory, such as PREFIX=$prefix/shoal"
fi

pythons=${prefix%/*}/shoal-python # an upgrade exchanges the whole prefix
previous=$prefix/.previous

remove_venv() { rm -rf "$prefix/bin" "$prefix/include" "$prefix/lib" "$prefix/lib64"; }
restore_venv() { remove_venv && mv "$previous"/* "$prefix" && rmdir "$previous"; }

# Moves a working venv aside, so that a failed installation leaves the host with the version that it had.
save_venv() {
    rm -rf "$previous"
    mkdir "$previous"
    cp -p "$prefix/pyvenv.cfg" "$previous"
    mv "$prefix/lib" "$prefix/bin" "$previous"
    if [ -e "$prefix/lib64" ] || [ -L "$prefix/lib64" ]; then mv "$prefix/lib64" "$previous"; fi
    trap restore_venv EXIT
    trap 'exit 1' HUP INT TERM
}

# Creates the venv if it is missing or incomplete, if a system upgrade removed its Python, or for another Python.
prepare_venv() {
    if "$prefix/bin/python" -m pip --version >/dev/null 2>&1 && [ ! -e "$prefix/lib/incomplete" ]; then
        [ "$(resolve_python "$prefix/bin/python")" != "$python" ] || return 0
        [ "$part" = --files ] || save_venv # an upgrade works on a copy
    fi
    remove_venv
    mkdir -p "$prefix/lib"
    touch "$prefix/pyvenv.cfg" "$prefix/lib/incomplete"
    "$python" -m venv "$prefix"
}

list_installed_version() { echo "$prefix"/lib/python*/site-packages/shoal-*.dist-info; }

install_files() {
    . packaging/python.sh
    set -- "$prefix/bin/python"
    if [ "$part" = --files ]; then
        # The daemon passes its own interpreter, which may be too old, and waits for 900 s by default.
        set -- ${PYTHON:+"$PYTHON"} "$@"
        unset PYTHON
        export APT_LOCK_TIMEOUT=180
    fi
    select_python "$pythons" "$@"
    prepare_venv
    echo "Installing Shoal and its Python packages in $prefix"
    pip_install() { "$prefix/bin/python" -m pip install --quiet --disable-pip-version-check -c constraints.txt "$@"; }
    rm -f "$prefix/lib/shoal-build-id"
    require_compiler "$prefix/bin/python"
    touch -c "$prefix"/lib/python*/site-packages/shoal_common/version.py # a running daemon now loads no more modules
    if [ -n "$wheel" ]; then
        installed=$(list_installed_version)
        pip_install "$wheel"
        # pip skips a wheel whose version is installed, although the build may differ.
        [ "$(list_installed_version)" != "$installed" ] || pip_install --force-reinstall --no-deps "$wheel"
    else
        "$prefix/bin/python" packaging/vendor.py shoal/console/vendor # in the checkout, so that copies for other hosts include it
        rm -rf build # pip would reuse stale files from another version
        pip_install .
    fi
    # Without its compiled module, immutables would silently use Python code that is four times slower.
    "$prefix/bin/python" -P -c 'import immutables._map, node_agent.daemon, node_agent.manager_role, shoal.cli.main, worker.data_plane.dns.__main__' ||
        fail "cannot import the daemon with $python: see the error above. Set PYTHON to another interpreter"
    # The previous version could not be restored after a migration.
    [ -z "${STATE_FORMAT:-}" ] ||
        [ "$STATE_FORMAT" = "$("$prefix/bin/python" -P -c 'from node_agent.state.directory import FORMAT_VERSION as v; print(v)')" ] ||
        fail "this version changes the state format, so it must be installed manually"
    trap - EXIT
    rm -rf "$prefix/lib/incomplete" "$previous"
    remove_unused_pythons "$pythons"
    mkdir -p "$prefix/share/doc"
    cp -r README.md ARCHITECTURE.md CONTRIBUTING.md CHANGELOG.md docs "$prefix/share/doc/"
    cp packaging/purge.sh "$prefix/share/" # the host may have no checkout
}

install_units() {
    mkdir -p /usr/local/bin
    for name in shoal shoald; do
        ln -sfn "$prefix/bin/$name" "/usr/local/bin/$name"
    done

    start="shoald &"
    if [ -d /etc/systemd/system ]; then
        getent group docker >/dev/null || groupadd --system docker # owns the API socket
        program=$(printf %s "$prefix" | sed 's/ /\\\\x20/g') # escape spaces for systemd and sed
        page=$(printf %s "$prefix" | sed 's/ /%%20/g')
        for unit in shoald.service shoald.socket; do
            sed -e "s|file:///opt/shoal|file://$page|g" -e "s|=/opt/shoal|=$program|" "packaging/$unit" >"/etc/systemd/system/$unit"
        done
        mkdir -p /etc/needrestart/conf.d
        cp packaging/needrestart.conf /etc/needrestart/conf.d/shoal-local.conf
        # `shoald docker-socket take` names the program in the unit of Docker's socket.
        for file in /etc/systemd/system/*.socket.d/shoal.conf; do
            if [ -f "$file" ]; then sed -i "s|=-[^ ]*/bin/shoald |=-$program/bin/shoald |" "$file"; fi
        done
        if [ -d /run/systemd/system ] && command -v systemctl >/dev/null; then
            systemctl daemon-reload
            start="systemctl enable --now shoald"
            if systemctl --quiet is-active shoald; then start="systemctl restart shoald"; fi
        fi
    fi
}

[ "$part" = --units ] || install_files
[ "$part" = --files ] || install_units
if [ -n "${BUILD_ID:-}" ]; then
    sync -f "$prefix" # a power failure must not leave the record without the files
    echo "$BUILD_ID" >"$prefix/lib/shoal-build-id"
fi
[ -z "$part" ] || exit 0
[ -z "$before" ] || [ "$before" = "$prefix" ] || echo "The previous installation in $before is no longer used."
echo "Installed in $prefix. Start the daemon with: $start"
