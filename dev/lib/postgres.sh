# PostgreSQL: the oldest supported version from Debian 12, and the newest, with its clients, from wherever Debian has it by
# now. That one is not installed but unpacked, with the libraries it was built for. If it cannot be downloaded, the
# distribution's version takes its place.
# shellcheck shell=bash

readonly POSTGRES_NEWEST=19 POSTGRES_OLDEST=15
readonly POSTGRES_OLDEST_BIN=/usr/lib/postgresql/$POSTGRES_OLDEST/bin
readonly POSTGRES_PASSWORD_FILE=$STATE/postgres.password

postgres_servers() { echo postgres; if wants_oldest; then echo postgres-oldest; fi; }

postgres_bin() {
    if [[ $1 == postgres ]]; then
        echo "$(pinned_or_host postgresql "$POSTGRES_NEWEST")"/lib/postgresql/*/bin
    else
        echo "$POSTGRES_OLDEST_BIN"
    fi
}

postgres_major() { basename "$(dirname "$(postgres_bin "$1")")"; }

postgres_packages() {
    if wants_oldest; then
        want_command "postgresql-$POSTGRES_OLDEST" test -x "$POSTGRES_OLDEST_BIN/postgres"
        want_command "postgresql-$POSTGRES_OLDEST-repack" test -x "$POSTGRES_OLDEST_BIN/pg_repack"
    fi
    want_package tzdata
    want_debian
    [[ -d $(postgres_bin postgres) ]] || want_command patchelf command -v patchelf
}

postgres_install() { install_pinned_or_host PostgreSQL "$POSTGRES_NEWEST" "sid experimental" postgres_download; }

# Its programs find their files from where they are themselves: HOME stands for Debian's /usr, but has all libraries in `lib`.
postgres_download() (
    local suites=$1 home=$2 part=$DIST/.postgresql.part package=postgresql loader
    trap 'rm -rf "$part"' EXIT
    rm -rf "$part"
    mkdir -p "$part"/{apt,home/share}
    if [[ $suites != host ]]; then
        package=postgresql-$POSTGRES_NEWEST
        # A new version appears in `experimental`, which apt ignores by default, and moves to `sid` later.
        printf '%s\n' "Package: src:$package" 'Pin: release a=experimental' 'Pin-Priority: 500' >"$part/apt/preferences"
    fi
    debian_unpack "$suites" "$part" "$package"
    mv "$part/unpacked/usr/lib/postgresql" "$part/home/lib/"
    mv "$part/unpacked/usr/share/postgresql" "$part/home/share/"
    ls "$part/home/lib/postgresql" >"$part/home/version"
    loader=$(cd "$part/home/lib" && echo ld-linux-*.so.*)
    # An rpath and not a runpath: it holds for what the libraries need, too.
    patchelf --set-interpreter "$home/lib/$loader" --force-rpath --set-rpath "\$ORIGIN/../../.." "$part"/home/lib/postgresql/*/bin/*
    "$part/home/lib/$loader" "$part"/home/lib/postgresql/*/bin/postgres --version
    chmod -R a+rX "$part/home"
    mv "$part/home" "$home"
)

postgres_up() {
    local server
    for server in $(postgres_servers); do
        postgres_start "$server"
    done
}

postgres_start() {
    local server=$1 dir=$STATE/$1 bin account
    bin=$(postgres_bin "$server")
    account=$(server_account postgres)
    if server_pid "$server" >/dev/null; then
        say "$server is already running"
        return
    fi
    own_directory "$account" "$dir"
    check_passage "$account" "$bin"
    postgres_clean_up "$server"
    postgres_create "$server" "$bin" "$account"
    assign_port "$server"
    postgres_configure "$server" "$account"
    "$bin/postgres" --version | sed -E 's/^postgres \((PostgreSQL)\) ([^ ]+).*/\1 \2/' >"$dir/version"
    start_server "$server" "$account" postgres_ready "$bin/postgres" -D "$dir/data"
}

# After a server was killed: its children end by themselves a moment later. Once none is left its lock files mean
# nothing, but PostgreSQL would believe them for as long as any process has that number, be it a dead one not yet reaped.
postgres_clean_up() {
    local server=$1 data=$STATE/$1/data sockets attempt
    for ((attempt = 0; attempt < 100; attempt++)); do
        if [[ ! $(find /proc -maxdepth 2 -name cwd -lname "$data" 2>/dev/null) ]]; then
            sockets=$(cat "$STATE/$server/socket.dir" 2>/dev/null) || sockets=$STATE/$server/socket
            rm -f "$data/postmaster.pid" "$sockets"/.s.PGSQL.*
            return
        fi
        sleep 0.1
    done
    die "processes of a PostgreSQL that died still use $data: find them with 'fuser $data', end them, try again"
}

postgres_create() {
    local server=$1 bin=$2 account=$3 dir=$STATE/$1
    [[ -e $dir/data ]] && return
    say "creating $server …"
    postgres_password "$account"
    rm -rf "$dir/data.part"
    quietly "initdb for $server" as "$account" "$bin/initdb" -D "$dir/data.part" -U postgres \
        -A scram-sha-256 --pwfile="$POSTGRES_PASSWORD_FILE" --no-locale -E UTF8 --no-sync
    echo "include '../server.conf'" >>"$dir/data.part/postgresql.conf"
    mv "$dir/data.part" "$dir/data"
}

# One password for both servers. It is written under another name first: an empty password is worse than none.
postgres_password() {
    local account=$1 file=$POSTGRES_PASSWORD_FILE
    [[ -s $file ]] && return
    (umask 077 && od -An -N16 -tx1 /dev/urandom | tr -d ' \n' >"$file.part")
    if is_root; then chown "$account:" "$file.part"; fi
    mv "$file.part" "$file"
}

postgres_configure() {
    local server=$1 account=$2 dir=$STATE/$1 sockets
    sockets=$(postgres_sockets "$server" "$account")
    cat >"$dir/server.conf" <<CONF
listen_addresses = '127.0.0.1'
port = $(server_port "$server")
unix_socket_directories = '$sockets'
max_connections = 400

# From 19 on the default will do.
$([[ $(postgres_major "$server") -ge 19 ]] || echo 'wal_level = logical')
max_replication_slots = 40
max_wal_senders = 40
max_prepared_transactions = 10
max_wal_size = 4GB

# What is lost with the machine may be lost; what a client sees of a commit is as in production.
fsync = off
full_page_writes = off
synchronous_commit = on
shared_buffers = 128MB

log_line_prefix = '%m [%p] %q%u@%d '
CONF
}

# A socket's path is limited to 107 bytes: under a deep state directory the sockets live in a short one of their own.
postgres_sockets() {
    local server=$1 account=$2 dir=$STATE/$1/socket note=$STATE/$1/socket.dir
    if ((${#dir} > 85)); then
        dir=$(cat "$note" 2>/dev/null) || dir=
        [[ -d $dir ]] || dir=$(mktemp -d /tmp/pgoutbox.XXXXXX)
    fi
    own_directory "$account" "$dir"
    echo "$dir" >"$note"
    echo "$dir"
}

postgres_ready() {
    local server=$1
    "$(postgres_bin postgres)/psql" -XAtq -d "$(postgres_url "$server")" -c 'SELECT 1'
}

postgres_url() {
    printf 'postgres://postgres:%s@127.0.0.1:%s/postgres' "$(<"$POSTGRES_PASSWORD_FILE")" "$(server_port "$1")"
}

postgres_env() {
    if [[ -d $(postgres_bin postgres) ]]; then
        export_line POSTGRES_BIN "$(postgres_bin postgres)"
        export_line POSTGRES_VERSION "$(postgres_major postgres)"
    fi
    if [[ -d $POSTGRES_OLDEST_BIN ]]; then export_line POSTGRES_OLDEST_BIN "$POSTGRES_OLDEST_BIN"; fi
    postgres_server_env postgres POSTGRES
    postgres_server_env postgres-oldest POSTGRES_OLDEST
}

postgres_server_env() {
    local server=$1 prefix=$2
    server_pid "$server" >/dev/null || return 0
    export_line "${prefix}_URL" "$(postgres_url "$server")"
    export_line "${prefix}_SOCKET_DIR" "$(<"$STATE/$server/socket.dir")"
}
