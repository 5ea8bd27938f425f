#!/bin/bash
# Initializes an empty /var/lib/mysql from MARIADB_* (or MYSQL_*) and /docker-entrypoint-initdb.d, then runs MariaDB as `mysql`.
set -eu
[[ $1 != -* ]] || set -- mariadbd "$@"
[ "$1" = mariadbd ] || exec "$@"

if [ "$(id -u)" = 0 ]; then
    find /var/lib/mysql ! -user mysql -exec chown mysql: {} +
    exec setpriv --reuid mysql --regid mysql --clear-groups "$0" "$@"
fi

if [ ! -d /var/lib/mysql/mysql ]; then
    root_password=${MARIADB_ROOT_PASSWORD:-${MYSQL_ROOT_PASSWORD:-}}
    database=${MARIADB_DATABASE:-${MYSQL_DATABASE:-}}
    user=${MARIADB_USER:-${MYSQL_USER:-}}
    password=${MARIADB_PASSWORD:-${MYSQL_PASSWORD:-}}
    [ -z "${MARIADB_PASSWORD_FILE:-}" ] || password=$(<"$MARIADB_PASSWORD_FILE")
    [ -z "${MARIADB_RANDOM_ROOT_PASSWORD:-}" ] || root_password=$(head -c 18 /dev/urandom | base64)
    if [ -z "$root_password" ]; then
        echo "cannot initialize the database: MARIADB_ROOT_PASSWORD is not set" >&2
        exit 1
    fi
    mariadb-install-db --skip-test-db --skip-name-resolve --auth-root-authentication-method=normal >/dev/null
    shopt -s nullglob
    {
        echo "FLUSH PRIVILEGES;"
        echo "DROP USER IF EXISTS root@'127.0.0.1', root@'::1';"
        echo "ALTER USER root@localhost IDENTIFIED BY '$root_password';"
        echo "GRANT ALL ON *.* TO root@'%' IDENTIFIED BY '$root_password' WITH GRANT OPTION;"
        [ -z "$database" ] || printf 'CREATE DATABASE `%s`;\nUSE `%s`;\n' "$database" "$database"
        [ -z "$user" ] || echo "GRANT ALL ON \`$database\`.* TO '$user'@'%' IDENTIFIED BY '$password';"
        cat /dev/null /docker-entrypoint-initdb.d/*.sql
    } | mariadbd --bootstrap
fi
exec "$@"
