# The licences of the crates in the binary, which ask that their text goes with it. Many share one: it is here once.
# shellcheck shell=bash

write_licences() {
    local name version crate file sum
    declare -A texts=() users=()
    while read -r name version _; do
        crate=$(crate_folder "$name" "${version#v}")
        [[ -d $crate ]] || continue
        while IFS= read -r -d '' file; do
            sum=$(sha256sum <"$file")
            texts[$sum]=$file
            users[$sum]+=" $name"
        done < <(find "$crate" -type f \( -iname 'LICEN[SC]E*' -o -iname 'COPYING*' -o -iname 'NOTICE*' -o -iname 'COPYRIGHT*' \) \
            -print0 | sort -z)
    done < <(cargo tree --locked --package pgoutbox --features portable --target "$TARGET" -e normal,build --prefix none --format '{p}' | sort -u)
    for sum in $(printf '%s\n' "${!texts[@]}" | cut -d ' ' -f 1 | sort); do
        printf '%s\n\n' "==== $(tr ' ' '\n' <<<"${users["$sum  -"]}" | sort -u | xargs)"
        cat "${texts["$sum  -"]}"
        echo
    done
}
