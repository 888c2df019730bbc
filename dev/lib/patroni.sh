# Patroni from PyPI and etcd from Debian 12, for `make test-cluster`. Both are unpacked, not installed: the test starts them.
# shellcheck shell=bash

# Debian's Patroni is older than 4.1, and drops failover slots.
readonly PATRONI_VERSION=4.1.5 ETCD_VERSION=3.4
readonly PATRONI_HOME=$DIST/patroni-$PATRONI_VERSION ETCD_HOME=$DIST/etcd-$ETCD_VERSION

patroni_packages() {
    want_package python3-venv
    [[ -d $ETCD_HOME ]] || want_debian etcd
}

patroni_install() {
    install_once "etcd $ETCD_VERSION" "$ETCD_HOME" etcd_download
    install_once "Patroni $PATRONI_VERSION" "$PATRONI_HOME" patroni_download
}

etcd_download() (
    local part=$DIST/.etcd.part
    trap 'rm -rf "$part"' EXIT
    debian_program bookworm "$part" etcd-server /usr/bin/etcd etcd
    mv "$part/home" "$ETCD_HOME"
)

# The scripts in a virtual environment contain its path, so wrappers name the interpreter after the move.
patroni_download() (
    local part=$DIST/.patroni.part program
    trap 'rm -rf "$part"' EXIT
    rm -rf "$part"
    mkdir -p "$part/bin"
    /usr/bin/python3 -m venv "$part/venv"
    "$part/venv/bin/pip" install "patroni[etcd3]==$PATRONI_VERSION" psycopg2-binary
    for program in patroni patronictl; do
        cat >"$part/bin/$program" <<SCRIPT
#!/bin/sh
bin=\${0%/*}/../venv/bin
exec "\$bin/python" "\$bin/$program" "\$@"
SCRIPT
        chmod 755 "$part/bin/$program"
    done
    "$part/bin/patroni" --version
    chmod -R a+rX "$part"
    mv "$part" "$PATRONI_HOME"
)

# Not PATRONI_* or ETCD_*, which those programs read as their settings.
patroni_env() {
    if [[ -d $PATRONI_HOME ]]; then export_line CLUSTER_PATRONI_BIN "$PATRONI_HOME/bin"; fi
    if [[ -d $ETCD_HOME ]]; then export_line CLUSTER_ETCD "$ETCD_HOME/etcd"; fi
}
