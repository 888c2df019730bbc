# Keeps the caller's settings for its own servers away from the private servers and their clients.
# shellcheck shell=bash

for variable in "${!PG@}" "${!RABBITMQ_@}"; do
    [[ $variable == PGOUTBOX* || $variable == PGBOUNCER ]] || unset "$variable"
done
