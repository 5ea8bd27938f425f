#!/bin/bash
# Copies WordPress into an empty document root.
set -eu
if [[ $1 == apache2* && ! -e index.php ]]; then
    tar -C /usr/src/wordpress --owner www-data --group www-data -c . | tar -x --no-overwrite-dir
fi
exec "$@"
