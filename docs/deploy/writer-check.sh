#!/bin/sh
# HAProxy health check: succeeds if the database server at $3, port $4, accepts writes. Needs a user without privileges:
# CREATE USER writer_check@'…'. A disconnected Galera server fails with error 1047, and a replica with 1290.
exec mariadb --no-defaults --host="$3" --port="$4" --user=writer_check --connect-timeout=1 \
    --execute="START TRANSACTION READ WRITE" >/dev/null 2>&1
