# What `make dist` builds with besides Rust: a C compiler for musl, the standard library for it, and root certificates for
# the image.
# shellcheck shell=bash

DIST_TARGET=$(uname -m)-unknown-linux-musl
readonly DIST_TARGET

dist_packages() {
    local package
    # librdkafka's configure script fails without a C++ compiler, although only its C library is linked.
    for package in gcc g++ make perl binutils musl-tools ca-certificates; do
        want_package "$package"
    done
}

dist_install() {
    [[ -d $(rustc --print target-libdir --target "$DIST_TARGET") ]] && return
    command -v rustup >/dev/null || die "Rust has no standard library for $DIST_TARGET, and there is no rustup to fetch it"
    quietly "rustup target add $DIST_TARGET" rustup target add "$DIST_TARGET"
}

dist_env() { :; }
