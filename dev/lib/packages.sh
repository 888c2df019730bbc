# Debian packages: asked for by each service, installed in one go.
# shellcheck shell=bash

MISSING=()

build_packages() {
    local package
    for package in gcc g++ make pkg-config libssl-dev zlib1g-dev libzstd-dev libjemalloc-dev procps iproute2 curl eatmydata; do
        want_package "$package"
    done
}

build_install() { :; }

want_package() {
    local package=$1 state
    state=$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null) || state=
    [[ $state == installed ]] || MISSING+=("$package")
}

# want_command PACKAGE COMMAND...: the package, unless the command succeeds.
want_command() {
    local package=$1
    shift
    "$@" >/dev/null 2>&1 || MISSING+=("$package")
}

install_packages() {
    if [[ ${PGOUTBOX_SERVICES_SYNC:-} == off ]]; then want_package eatmydata; fi
    ((${#MISSING[@]})) || return 0
    mapfile -t MISSING < <(printf '%s\n' "${MISSING[@]}" | sort -u)
    command -v apt-get >/dev/null || die "missing, and there is no apt-get to install it: ${MISSING[*]} (Debian's names)"
    if is_root; then
        "$HERE/lib/install-packages" "${MISSING[@]}"
    elif ! { offer_sudo && sudo "$HERE/lib/install-packages" "${MISSING[@]}"; }; then
        die "missing packages. Install them, then try again:" \
            "sudo apt-get update; sudo apt-get install --no-install-recommends ${MISSING[*]}"
    fi
    MISSING=()
}

offer_sudo() {
    local answer
    [[ -t 0 ]] && command -v sudo >/dev/null || return 1
    # The output may be redirected to a log.
    printf 'Missing packages: %s\nInstall them with sudo? [Y/n] ' "${MISSING[*]}" >&0 || return 1
    read -r answer && [[ ${answer,,} =~ ^(y|yes|)$ ]]
}
