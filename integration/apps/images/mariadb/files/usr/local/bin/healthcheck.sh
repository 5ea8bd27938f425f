#!/bin/sh
# Implements only `--connect`: succeeds if the server answers on TCP, even if it denies access.
exec mariadb-admin --protocol=tcp --host=127.0.0.1 ping
