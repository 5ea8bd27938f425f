#!/bin/bash
# Runs Redis as `redis`, reachable from other containers without a password.
set -eu
[[ $1 != -* && $1 != *.conf ]] || set -- redis-server "$@"
[ "$1" = redis-server ] || exec "$@"

if [ "$(id -u)" = 0 ]; then
    find . ! -user redis -exec chown redis {} +
    exec setpriv --reuid redis --regid redis --clear-groups "$0" "$@"
fi
exec "$@" --protected-mode no
