#!/bin/sh
# Puts a built braid into packages: a Debian package, an archive, an image for container engines, what they are made of,
# and checksums. Needs dpkg-deb; no container engine.
#
#   .ci/package.sh target/release/braid target/package
set -eu
binary=$(realpath "$1")
mkdir -p "$2"
out=$(realpath "$2")
cd "$(dirname "$0")/.."

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n1)
arch=$(dpkg --print-architecture)
name="braid_${version}_$arch"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# The same source makes the same packages.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || echo 0)}
export SOURCE_DATE_EPOCH
pack() {
    tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" "$@"
}

# ---- the program

root="$work/root"
install -D "$binary" "$root/usr/bin/braid"
strip "$root/usr/bin/braid"
if readelf --dynamic "$root/usr/bin/braid" | grep -q NEEDED; then
    echo "package: $binary needs libraries of this machine; build it with make package" >&2
    exit 1
fi

# ---- what it is made of

bom="$out/$name.spdx"
{
    echo "SPDXVersion: SPDX-2.3"
    echo "DataLicense: CC0-1.0"
    echo "SPDXID: SPDXRef-DOCUMENT"
    echo "DocumentName: braid-$version"
    echo "DocumentNamespace: https://spdx.org/spdxdocs/braid-$version-$SOURCE_DATE_EPOCH"
    echo "Creator: Tool: package.sh"
    echo "Created: $(date -u -d "@$SOURCE_DATE_EPOCH" +%Y-%m-%dT%H:%M:%SZ)"
    "${CARGO:-cargo}" tree --locked --package braid --edges normal --prefix none --format '{p}|{l}' | sed 's/ (.*)|/|/; s/ (\*)$//' |
        sort -u | while IFS='|' read -r package license; do
        crate=${package% v*}
        number=${package##* v}
        printf '\nPackageName: %s\nSPDXID: SPDXRef-%s-%s\nPackageVersion: %s\n' "$crate" "$(echo "$crate" | tr _ -)" "$number" "$number"
        printf 'PackageDownloadLocation: NOASSERTION\nFilesAnalyzed: false\n'
        printf 'PackageLicenseConcluded: NOASSERTION\nPackageLicenseDeclared: %s\nPackageCopyrightText: NOASSERTION\n' \
            "$(echo "${license:-NOASSERTION}" | sed 's:/: OR :g')"
    done
} >"$bom"

# ---- an image: the program and the public certificate authorities. docs/deploy/container/Containerfile builds the same

image="$work/image"
blobs="$image/blobs/sha256"
# The Helm chart's pods run as the same user and group.
user=2379
mkdir -p "$blobs"
docs/deploy/container/image-root.sh "$root/usr/bin/braid" "$work/layer"
# Moves a file to the blobs, and says its checksum and length.
blob() {
    sum=$(sha256sum "$1" | cut -d' ' -f1)
    mv "$1" "$blobs/$sum"
    echo "$sum $(stat -c %s "$blobs/$sum")"
}
pack --file "$work/layer.tar" -C "$work/layer" .
install -d "$work/layer/data"
tar --append --owner=$user --group=$user --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" --file "$work/layer.tar" -C "$work/layer" ./data
plain=$(sha256sum "$work/layer.tar" | cut -d' ' -f1)
gzip -n "$work/layer.tar"
read -r layer layer_bytes <<END
$(blob "$work/layer.tar.gz")
END
cat >"$work/config" <<END
{"architecture":"$arch","os":"linux","config":{"User":"$user:$user","Entrypoint":["/usr/bin/braid"],"Cmd":["dev","--listen-client-urls","http://0.0.0.0:2379","--advertise-client-urls","http://localhost:2379","--data-dir","/data"],"ExposedPorts":{"2379/tcp":{},"2380/tcp":{}},"Volumes":{"/data":{}}},"rootfs":{"type":"layers","diff_ids":["sha256:$plain"]}}
END
read -r config config_bytes <<END
$(blob "$work/config")
END
cat >"$work/manifest" <<END
{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","config":{"mediaType":"application/vnd.oci.image.config.v1+json","digest":"sha256:$config","size":$config_bytes},"layers":[{"mediaType":"application/vnd.oci.image.layer.v1.tar+gzip","digest":"sha256:$layer","size":$layer_bytes}]}
END
read -r manifest manifest_bytes <<END
$(blob "$work/manifest")
END
cat >"$image/index.json" <<END
{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[{"mediaType":"application/vnd.oci.image.manifest.v1+json","digest":"sha256:$manifest","size":$manifest_bytes,"annotations":{"org.opencontainers.image.ref.name":"braid:$version","io.containerd.image.name":"docker.io/library/braid:$version"},"platform":{"architecture":"$arch","os":"linux"}}]}
END
echo '{"imageLayoutVersion":"1.0.0"}' >"$image/oci-layout"
pack --file "$out/${name}_image.tar" -C "$image" .

# ---- an archive, and a Debian package

"$root/usr/bin/braid" manual "$root/usr/share/man/man1"
gzip -n9 "$root"/usr/share/man/man1/*
install -d "$root/usr/share/bash-completion/completions" "$root/usr/share/zsh/vendor-completions"
"$root/usr/bin/braid" completion bash >"$root/usr/share/bash-completion/completions/braid"
"$root/usr/bin/braid" completion zsh >"$root/usr/share/zsh/vendor-completions/_braid"
install -Dm644 LICENSE "$root/usr/share/doc/braid/copyright"
install -Dm644 "$bom" "$root/usr/share/doc/braid/braid.spdx"
pack --gzip --file "$out/$name.tar.gz" -C "$root" .

install -d "$root/usr/lib/sysusers.d" "$root/DEBIAN"
echo 'u braid - "braid" /var/lib/braid' >"$root/usr/lib/sysusers.d/braid.conf"
install -m755 docs/deploy/debian/postinst "$root/DEBIAN/postinst"
for unit in braid braid-store braid-proxy; do
    install -Dm644 "docs/deploy/systemd/$unit.service" "$root/usr/lib/systemd/system/$unit.service"
    install -Dm644 "docs/deploy/systemd/$unit.toml" "$root/etc/$unit.toml"
    echo "/etc/$unit.toml" >>"$root/DEBIAN/conffiles"
done
for unit in braid-backup braid-standby; do
    install -Dm644 "docs/deploy/systemd/$unit.service" "$root/usr/lib/systemd/system/$unit.service"
    # It takes passwords. systemd reads it as root.
    install -Dm600 "docs/deploy/systemd/$unit.env" "$root/etc/$unit.env"
    echo "/etc/$unit.env" >>"$root/DEBIAN/conffiles"
done
cat >"$root/DEBIAN/control" <<END
Package: braid
Version: $version
Architecture: $arch
Maintainer: the braid project <braid@localhost>
Installed-Size: $(du -sk "$root" | cut -f1)
Section: database
Priority: optional
Description: etcd's API on as many raft groups as the data needs
 One program that is a placement member, a store, a proxy, or all of them.
END
dpkg-deb --root-owner-group --build "$root" "$out/$name.deb" >/dev/null

(cd "$out" && sha256sum "$name.deb" "$name.tar.gz" "${name}_image.tar" "$name.spdx" >"$name.sha256")
ls -l "$out"
