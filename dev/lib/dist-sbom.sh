# What is in the binary, as CycloneDX: the crates with who uses whom, from cargo, and the C libraries that some of them
# bring, under the names by which holes in those are announced.
# shellcheck shell=bash

write_sbom() {
    local time
    time=$(date -u -d "@$SOURCE_DATE_EPOCH" +%FT%TZ)
    {
        bundled_libraries
        # With who uses whom as indentation, written as a number.
        cargo tree --locked --package pgoutbox --features portable --target "$TARGET" -e normal,no-proc-macro --prefix depth --format ' {p} |{l}'
    } | awk -v time="$time" -v version="$VERSION" -f dev/lib/dist-sbom.awk
}

# Name and version of each, as its crate has it, and its maker and name in the lists of known holes, if it has been there.
bundled_libraries() {
    local zlib
    awk -F'"' '$1 == "name = " { name = $2 }
        $1 == "version = " && $2 ~ /\+/ {
            sub(/.*\+([a-z]+\.)?/, "", $2)
            sub(/-.*/, "", $2)
            if (name == "openssl-src") print "library openssl", $2, "openssl:openssl"
            if (name == "rdkafka-sys") print "library librdkafka", $2
            if (name == "zstd-sys") print "library zstd", $2, "facebook:zstandard"
            if (name == "tikv-jemalloc-sys") print "library jemalloc", $2
        }' Cargo.lock
    zlib=$(crate_folder "libz-sys" "$(awk -F'"' '$0 == "name = \"libz-sys\"" { getline; print $2 }' Cargo.lock)")
    echo "library zlib $(sed -n 's/^#define ZLIB_VERSION "\(.*\)"/\1/p' "$zlib/src/zlib/zlib.h") zlib:zlib"
}

# Where cargo has unpacked a crate.
crate_folder() { echo "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$1-$2"; }
