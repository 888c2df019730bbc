# NATS with JetStream, from Debian's package.
# shellcheck shell=bash

readonly NATS_PROGRAM=/usr/sbin/nats-server

nats_servers() { echo nats; }
nats_install() { :; }
nats_packages() { want_command nats-server test -x "$NATS_PROGRAM"; }
nats_ready() { ! port_is_free "$(server_port nats)"; }

nats_up() {
    local dir=$STATE/nats account
    if server_pid nats >/dev/null; then
        say "nats is already running"
        return
    fi
    account=$(server_account nobody)
    own_directory "$account" "$dir"
    assign_port nats
    "$NATS_PROGRAM" --version >"$dir/version"
    start_server nats "$account" nats_ready "$NATS_PROGRAM" --jetstream --store_dir "$dir" --addr 127.0.0.1 --port "$(server_port nats)"
}

nats_env() {
    if [[ -x $NATS_PROGRAM ]]; then export_line NATS_SERVER "$NATS_PROGRAM"; fi
    if server_pid nats >/dev/null; then export_line NATS_URL "nats://127.0.0.1:$(server_port nats)"; fi
}
