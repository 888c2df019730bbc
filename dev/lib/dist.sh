# What `make dist` builds with besides Rust: a C compiler for musl, the standard library for it, and root certificates for
# the image.
# shellcheck shell=bash

readonly DIST_MACHINE=${DIST_MACHINE:-$(uname -m)}
readonly DIST_TARGET=$DIST_MACHINE-unknown-linux-musl DIST_MUSL=$DIST/musl-$DIST_MACHINE

dist_is_cross() { [[ $DIST_MACHINE != "$(uname -m)" ]]; }

dist_packages() {
    local package
    # librdkafka's configure script fails without a C++ compiler, although only its C library is linked.
    for package in gcc g++ make perl binutils musl-tools ca-certificates; do
        want_package "$package"
    done
    dist_is_cross || return 0
    [[ $DIST_MACHINE == aarch64 ]] || die "DIST_MACHINE is '$DIST_MACHINE', but the only cross build is DIST_MACHINE=aarch64"
    want_package g++-aarch64-linux-gnu
    want_command qemu-user command -v qemu-aarch64
    want_debian
}

dist_install() {
    if dist_is_cross; then install_once "musl for ARM64" "$DIST_MUSL" dist_download_musl; fi
    [[ -d $(rustc --print target-libdir --target "$DIST_TARGET") ]] && return
    command -v rustup >/dev/null || die "Rust has no standard library for $DIST_TARGET, and there is no rustup to fetch it"
    quietly "rustup target add $DIST_TARGET" rustup target add "$DIST_TARGET"
}

# Unpacks the musl of an ARM64 Debian and wraps the cross compiler as its musl-gcc does, so that both builds link alike.
dist_download_musl() (
    local part=$DIST/.musl.part lib=lib/aarch64-linux-musl deb mirror
    trap 'rm -rf "$part"' EXIT
    rm -rf "$part"
    mkdir -p "$part"
    echo 'APT::Architecture "arm64"; APT::Architectures { "arm64"; };' >"$part/apt.conf"
    mirror=$(require_debian_mirror)
    PGOUTBOX_DEBIAN_MIRROR=$mirror APT_CONFIG=$part/apt.conf debian_packages bookworm "$part" musl musl-dev
    for deb in "$part"/debs/*.deb; do
        dpkg-deb -x "$deb" "$part/home"
    done
    cp "$part/home/$lib/libc.so" "$part/home/usr/$lib/"
    sed "s|/usr/|$DIST_MUSL/usr/|g" "$part/home/usr/$lib/musl-gcc.specs" >"$part/home/specs"
    printf '#!/bin/sh\nexec aarch64-linux-gnu-gcc "$@" -specs %q\n' "$DIST_MUSL/specs" >"$part/home/musl-gcc"
    chmod 755 "$part/home/musl-gcc"
    mv "$part/home" "$DIST_MUSL"
)

dist_env() { if [[ -d $DIST_MUSL ]]; then export_line DIST_CC "$DIST_MUSL/musl-gcc"; fi; }
