#!/bin/sh
# Run a test command with fewer privileges, in the current directory.
#
#     packaging/unprivileged.sh user COMMAND...         as the user nobody
#     packaging/unprivileged.sh container COMMAND...    as root with Docker's default capabilities
set -eu
mode=$1
shift
[ "$(id -u)" = 0 ] || exec "$@"

case $mode in
    container)
        kept=+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,+setpcap,+net_bind_service,+net_raw
        exec setpriv "--bounding-set=-all,$kept,+sys_chroot,+mknod,+audit_write,+setfcap" "$@"
        ;;
    user)
        as_user="setpriv --reuid=65534 --regid=65534 --clear-groups"
        if ! $as_user sh -c 'test -r "$0/Makefile" && command -v "$1" >/dev/null' "$PWD" "$1"; then
            echo "The user nobody can't read $PWD or run $1, so the command runs as root with fewer capabilities."
            exec "$0" container "$@"
        fi
        home=$(mktemp -d)
        trap 'rm -rf "$home"' EXIT
        chown 65534:65534 "$home"
        HOME=$home USER=nobody LOGNAME=nobody HYPOTHESIS_STORAGE_DIRECTORY=$home/hypothesis \
            PYTEST_ADDOPTS="-p no:cacheprovider" $as_user "$@"
        ;;
    *) echo "unprivileged.sh: unknown mode $mode: use user or container" >&2; exit 2 ;;
esac
