# Root file systems of Debian 12 and 13 with nothing but a systemd, and Debian's own judges of packages and images, for
# `make test-dist`.
# shellcheck shell=bash

machines_packages() {
    want_debian
    want_package debootstrap
    want_package lintian
    want_package skopeo
}

machines_install() {
    is_root || die "only root can make the machines that packages are tested on"
    install_once "Debian 12" "$DIST/machines/bookworm" machine_bookworm
    install_once "Debian 13" "$DIST/machines/trixie" machine_trixie
}

machine_bookworm() { machine_download bookworm; }
machine_trixie() { machine_download trixie; }

machine_download() (
    local part=$DIST/.machine.part
    trap 'rm -rf "$part"' EXIT
    rm -rf "$part"
    debootstrap --variant=minbase --include=systemd-sysv "$1" "$part" "$(debian_mirror_url)"
    rm -rf "$part"/var/cache/apt "$part"/var/lib/apt/lists/*
    mkdir -p "$DIST/machines"
    mv "$part" "$DIST/machines/$1"
)

machines_env() { if [[ -d $DIST/machines ]]; then export_line DEBIAN_MACHINES "$DIST/machines"; fi; }
