# Keeps the caller's settings for its own servers away from the private servers and their clients.
# shellcheck shell=bash

for variable in "${!PG@}" "${!RABBITMQ_@}" "${!AWS_@}"; do
    [[ $variable == PGOUTBOX* || $variable == PGBOUNCER ]] || unset "$variable"
done

# No test may ask the metadata service of its host for credentials.
export AWS_EC2_METADATA_DISABLED=true
