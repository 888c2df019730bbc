# Chooses between the pinned version of a server, in $DIST/NAME-VERSION, and the host distribution's, in $DIST/NAME-host.
# shellcheck shell=bash

# pinned_or_host NAME VERSION: prints the directory that is in use.
pinned_or_host() {
    if [[ ! -d $DIST/$1-$2 && -d $DIST/$1-host ]]; then echo "$DIST/$1-host"; else echo "$DIST/$1-$2"; fi
}

# install_pinned_or_host TITLE VERSION SUITES DOWNLOAD: `DOWNLOAD SUITES DIRECTORY` creates the directory. A failed download
# is retried only with another mirror, so that existing data directories remain readable.
install_pinned_or_host() {
    local title=$1 version=$2 suites=$3 download=$4 mirror
    local pinned=$DIST/${title,,}-$version host=$DIST/${title,,}-host log=$DIST/${title,,}-$version.log
    local install=(install_once "$title $version" "$pinned" "$download" "$suites" "$pinned")
    if [[ -d $pinned || ${PGOUTBOX_SERVICES_FALLBACK:-} == off ]]; then
        "${install[@]}"
        return
    fi
    writable_directory "$DIST" PGOUTBOX_SERVICES_DIST
    mirror=$(debian_mirror)
    if [[ $mirror ]] && ! grep -qsxF "$(cksum <<<"$mirror")" "$host/failed-mirror"; then
        # A background job, because `if` would turn off `set -e` inside a function or subshell.
        PGOUTBOX_DEBIAN_MIRROR=$mirror "${install[@]}" 2>"$log" &
        if wait $!; then rm -f "$log" && return; fi
    fi
    install_once "the distribution's $title" "$host" "$download" host "$host"
    # A checksum, because the URL may contain a password.
    cksum <<<"$mirror" >"$host/failed-mirror"
    say "using the distribution's $title $(<"$host/version")"
    if [[ $mirror ]]; then say "$title $version could not be downloaded; see $log. To retry, delete $host."; fi
}
