# Downloads and unpacks packages without installing them. A suite is a Debian release, which comes from the host's Debian
# mirror, or `host`, which stands for the host's own apt sources.
# shellcheck shell=bash

readonly DEBIAN_KEYS=/usr/share/keyrings/debian-archive-keyring.gpg

# Debian always has its keys. Another distribution needs them only if it is given a mirror.
want_debian() {
    if [[ ${PGOUTBOX_DEBIAN_MIRROR:-} ]]; then want_command debian-archive-keyring test -r "$DEBIAN_KEYS"; fi
}

# debian_packages SUITE PART PACKAGE...: fetches them to PART/debs.
debian_packages() {
    local suite=$1 part=$2
    shift 2
    debian_apt "$suite" "$part" download "$@"
}

# debian_apt SUITES PART COMMAND...: runs apt-get with its state in PART/apt and its downloads in PART/debs. The caller may
# supply `preferences` and a `status` of installed packages there. The host's proxies and keys apply, but not its hooks.
debian_apt() (
    local suites=$1 part=$2
    shift 2
    mkdir -p "$part"/apt/{lists,cache}/partial "$part/debs/partial"
    touch "$part/apt/status"
    cat >"$part/apt/apt.conf" <<CONF
#clear APT::Update;
#clear DPkg;
Acquire::Languages "none";
Dir::State "$part/apt";
Dir::State::Lists "$part/apt/lists";
Dir::State::Status "$part/apt/status";
Dir::Cache "$part/apt/cache";
Dir::Cache::Archives "$part/debs";
CONF
    cd "$part/debs" || exit
    if [[ $suites == host ]]; then
        # A vendor's repository may be broken, or need credentials that only root can read.
        apt-get -q -c "$part/apt/apt.conf" update >&2 || true
    else
        debian_sources "$suites" "$part/apt"
        apt-get -q -c "$part/apt/apt.conf" -o APT::Update::Error-Mode=any update
    fi
    apt-get -q -c "$part/apt/apt.conf" "$@"
)

debian_sources() {
    local suites=$1 apt=$2 mirror
    mirror=$(require_debian_mirror)
    printf '%s\n' "Types: deb" "URIs: $mirror" "Suites: $suites" "Components: main" "Signed-By: $DEBIAN_KEYS" \
        "Targets: Packages" >"$apt/debian.sources"
    cat >>"$apt/apt.conf" <<CONF
Dir::Etc::SourceList "$apt/debian.sources";
Dir::Etc::SourceParts "/dev/null";
Dir::Etc::Preferences "$apt/preferences";
Dir::Etc::PreferencesParts "/dev/null";
CONF
}

# debian_unpack SUITES PART PACKAGE: unpacks a package and its dependencies in PART/unpacked, and copies their shared
# libraries to PART/home/lib. Dependencies that only a system service needs count as installed.
debian_unpack() {
    local suites=$1 part=$2 package=$3 deb libraries
    mkdir -p "$part"/{apt,unpacked,home/lib}
    cat >"$part/apt/status" <<CONF
Package: the-host
Status: install ok installed
Architecture: all
Multi-Arch: allowed
Version: 1
Provides: $(printf '%s (= 999), ' postgresql{,-client}-common adduser debconf init-system-helpers locales{,-all} logrotate \
        lsb-base openssl procps python3 sensible-utils socat ssl-cert)tzdata
CONF
    debian_apt "$suites" "$part" install -y --download-only --no-install-recommends --print-uris -qq "$package" >"$part/uris"
    # `install --download-only` would leave the packages of a file: repository where they are.
    sed -n "s/^'[^ ]*' \([^_]*\)_.*/\1/p" "$part/uris" | env -C "$part/debs" xargs apt-get -q -c "$part/apt/apt.conf" download
    for deb in "$part"/debs/*.deb; do
        dpkg-deb -x "$deb" "$part/unpacked"
    done
    for libraries in "$part"/unpacked/{,usr/}lib/*-linux-gnu*; do
        if [[ -d $libraries ]]; then cp -a "$libraries"/*.so* "$part/home/lib/"; fi
    done
}

# debian_program SUITE PART PACKAGE PROGRAM NAME: the program of a package becomes PART/home/NAME, a script that runs it
# with a loader and a C library of its own, since the machine's may be too old. What else it needs is in PART/unpacked.
debian_program() {
    local suite=$1 part=$2 package=$3 program=$4 name=$5 deb
    rm -rf "$part"
    mkdir -p "$part/debs" "$part/unpacked" "$part/home/lib"
    debian_packages "$suite" "$part" "$package" libc6
    for deb in "$part"/debs/*.deb; do
        dpkg-deb -x "$deb" "$part/unpacked"
    done
    cp -a "$part"/unpacked/lib/*-linux-gnu*/*.so* "$part/home/lib/"
    mv "$part/unpacked$program" "$part/home/$name.elf"
    cat >"$part/home/$name" <<SCRIPT
#!/bin/sh
home=\${0%/*}
exec "\$home"/lib/ld-linux-*.so.* --library-path "\$home/lib" "\$home/$name.elf" "\$@"
SCRIPT
    chmod 755 "$part/home/$name"
    chmod -R a+rX "$part/home"
}

# Prints the Debian mirror in apt's sources, or nothing on another distribution. The release's label identifies it, because
# its URL can be anything, and vendors' URLs also end in /debian.
debian_mirror() (
    # shellcheck disable=SC2016 # expanded by apt
    local query=(indextargets --format '$(ORIGIN)/$(LABEL) $(REPO_URI)') part sources mirror
    if [[ ${PGOUTBOX_DEBIAN_MIRROR:-} ]]; then echo "$PGOUTBOX_DEBIAN_MIRROR" && return; fi
    sources=$(apt-get "${query[@]}")
    # Container images have no package lists.
    if [[ ! $sources ]]; then
        part=$(mktemp -d)
        trap 'rm -rf "$part"' EXIT
        sources=$(debian_apt host "$part" "${query[@]}" 2>/dev/null)
    fi
    mirror=$(sed -n 's|/$||; /^Debian\/Debian cdrom:/d; /^Debian\/Debian /{s///p;q}' <<<"$sources")
    # apt loops forever if no entry of a mirror list serves the requested release.
    if [[ $(unrestricted_url "$mirror") ]]; then echo "$mirror"; fi
)

# Prints the URL itself, or the first entry of a mirror list that is not restricted to certain releases.
unrestricted_url() {
    if [[ $1 != mirror+file:* ]]; then echo "$1" && return; fi
    awk '/^[a-z]/ && !/[ \t](codename|suite):/ { print $1; exit }' "${1#mirror+file:}"
}

require_debian_mirror() {
    debian_mirror | grep . || die "apt's sources name no Debian mirror: set PGOUTBOX_DEBIAN_MIRROR to the address of one"
}

# The mirror for programs other than apt, which cannot read a mirror list.
debian_mirror_url() {
    local mirror
    mirror=$(require_debian_mirror) || exit
    unrestricted_url "$mirror"
}
