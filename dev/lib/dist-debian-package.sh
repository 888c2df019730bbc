# The Debian package, by dpkg-deb: there is nothing to compile or to find out, so debhelper would only be more to install.
# shellcheck shell=bash

debian_package() {
    local root=$OUT/work/debian
    DESTDIR=$root PREFIX=/usr dev/install "$PROGRAM"
    debian_documents "$root/usr/share/doc/pgoutbox"
    mkdir -p "$root/usr/share/lintian/overrides"
    cp deploy/debian/lintian-overrides "$root/usr/share/lintian/overrides/pgoutbox"
    mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
    mv "$root/usr/share/bash-completion/completions"/pgoutbox{.bash,}
    gzip -9n "$root"/usr/share/man/man1/*.1
    install -d -m 700 "$root/etc/pgoutbox/secrets"
    mv "$root/usr/share/doc/pgoutbox/deploy/pgoutbox.yaml" "$root/etc/pgoutbox/"
    debian_control "$root"
    find "$root" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +
    dpkg-deb --root-owner-group -Zxz --build "$root" "$OUT/pgoutbox_${VERSION}_$ARCHITECTURE.deb"
}

debian_maintainer() {
    echo "${DIST_MAINTAINER:-$(git log -1 --format='%an <%ae>' 2>/dev/null || echo "$(id -un) <$(id -un)@$(uname -n)>")}"
}

debian_documents() {
    rm "$1"/LICENSE-*
    cp deploy/debian/copyright "$1/"
    gzip -9n <"$OUT/work/LICENSES-THIRD-PARTY" >"$1/LICENSES-THIRD-PARTY.gz"
    printf 'pgoutbox (%s) stable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' \
        "$VERSION" "$(debian_maintainer)" "$(date -u -R -d "@$SOURCE_DATE_EPOCH")" | gzip -9n >"$1/changelog.gz"
}

debian_control() {
    local root=$1 control=$1/DEBIAN
    mkdir "$control"
    install -m 755 deploy/debian/{postinst,prerm,postrm} "$control/"
    (cd "$root" && find etc -type f -printf '/%p\n') >"$control/conffiles"
    (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) >"$control/md5sums"
    {
        printf 'Package: pgoutbox\nVersion: %s\nArchitecture: %s\n' "$VERSION" "$ARCHITECTURE"
        printf 'Installed-Size: %s\n' "$(du -k -s --apparent-size --exclude=DEBIAN "$root" | cut -f 1)"
        printf 'Maintainer: %s\n' "$(debian_maintainer)"
        cat deploy/debian/control
    } >"$control/control"
}
