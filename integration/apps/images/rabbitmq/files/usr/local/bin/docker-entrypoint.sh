#!/bin/bash
# Runs RabbitMQ's commands as `rabbitmq`. The server itself reads RABBITMQ_DEFAULT_USER and RABBITMQ_DEFAULT_PASS,
# and names its data directory after the hostname.
set -eu
if [[ $1 == rabbitmq* && $(id -u) == 0 ]]; then
    find /var/lib/rabbitmq ! -user rabbitmq -exec chown rabbitmq {} +
    exec setpriv --reuid rabbitmq --regid rabbitmq --clear-groups "$@"
fi
exec "$@"
