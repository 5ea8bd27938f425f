#!/bin/bash
# Substitutes environment variables in /etc/nginx/templates/*.template, and writes the results to conf.d.
set -eu
if [ "$1" = nginx ]; then
    shopt -s nullglob
    for template in /etc/nginx/templates/*.template; do
        envsubst "$(printf '${%s} ' $(compgen -e))" < "$template" > "/etc/nginx/conf.d/$(basename "$template" .template)"
    done
fi
exec "$@"
