# The image: the binary, its licenses, root certificates and a user, in one layer. It is written as a tar that is an OCI layout for podman,
# skopeo and containerd, and names the same files for `docker load` of any age.
# shellcheck shell=bash

readonly IMAGE_USER=10001

image_root() {
    local root=$1
    mkdir -p "$root"/etc/ssl/certs "$root/usr/bin" "$root/usr/share/doc/pgoutbox"
    cp LICENSE-* "$root/usr/share/doc/pgoutbox/"
    write_licences >"$root/usr/share/doc/pgoutbox/LICENSES-THIRD-PARTY"
    cp "$PROGRAM" "$root/usr/bin/"
    # Mozilla's only: this machine may trust others.
    find /usr/share/ca-certificates/mozilla -name '*.crt' | LC_ALL=C sort | xargs cat >"$root/etc/ssl/certs/ca-certificates.crt"
    echo "pgoutbox:x:$IMAGE_USER:$IMAGE_USER::/:/nonexistent" >"$root/etc/passwd"
    echo "pgoutbox:x:$IMAGE_USER:" >"$root/etc/group"
}

image() {
    local work=$OUT/work/image created layer diff config manifest
    created=$(date -u -d "@$SOURCE_DATE_EPOCH" +%FT%TZ)
    mkdir -p "$work/blobs/sha256"
    image_root "$OUT/work/root"
    pack -C "$OUT/work/root" . >"$work/layer"
    diff=$(digest "$work/layer")
    gzip -9n "$work/layer"
    layer=$(blob "$work" application/vnd.oci.image.layer.v1.tar+gzip <"$work/layer.gz")
    rm "$work/layer.gz"
    config=$(image_config "$ARCHITECTURE" "$created" "$diff" | blob "$work" application/vnd.oci.image.config.v1+json)
    manifest=$(printf '{"schemaVersion": 2, "mediaType": "%s", "config": %s, "layers": [%s]}' \
        application/vnd.oci.image.manifest.v1+json "$config" "$layer" |
        blob "$work" application/vnd.oci.image.manifest.v1+json)
    echo '{"imageLayoutVersion": "1.0.0"}' >"$work/oci-layout"
    printf '{"schemaVersion": 2, "manifests": [%s, "annotations": {%s, %s}}]}\n' "${manifest%\}}" \
        "\"org.opencontainers.image.ref.name\": \"$VERSION\"" "\"io.containerd.image.name\": \"docker.io/library/pgoutbox:$VERSION\"" \
        >"$work/index.json"
    printf '[{"Config": "%s", "RepoTags": ["pgoutbox:%s", "pgoutbox:latest"], "Layers": ["%s"]}]\n' \
        "$(blob_path "$config")" "$VERSION" "$(blob_path "$layer")" >"$work/manifest.json"
    pack -C "$work" blobs index.json manifest.json oci-layout >"$OUT/$NAME-image.tar"
}

image_config() {
    cat <<JSON
{
  "created": "$2", "architecture": "$1", "os": "linux",
  "config": {
    "User": "$IMAGE_USER",
    "Env": ["PATH=/usr/bin"],
    "Entrypoint": ["pgoutbox"],
    "Cmd": ["run", "-c", "/etc/pgoutbox/pgoutbox.yaml"],
    "ExposedPorts": {"7432/tcp": {}},
    "Labels": {"org.opencontainers.image.title": "pgoutbox", "org.opencontainers.image.version": "$VERSION",
      "org.opencontainers.image.licenses": "MIT OR Apache-2.0"}
  },
  "rootfs": {"type": "layers", "diff_ids": ["sha256:$3"]},
  "history": [{"created": "$2", "created_by": "make dist"}]
}
JSON
}

digest() { sha256sum "$1" | cut -d ' ' -f 1; }

# Files standard input under its digest, and prints its descriptor.
blob() {
    local work=$1 type=$2 sum
    cat >"$work/blob"
    sum=$(digest "$work/blob")
    printf '{"mediaType": "%s", "digest": "sha256:%s", "size": %s}' "$type" "$sum" "$(stat -c %s "$work/blob")"
    mv "$work/blob" "$work/blobs/sha256/$sum"
}

# Where the layout has the blob of a descriptor.
blob_path() {
    local sum=${1#*sha256:}
    echo "blobs/sha256/${sum%%\"*}"
}
