#!/bin/sh
# Fills a directory with the files of the container image, for package.sh and the Containerfile. They add /data, which the image's user owns.
#
#   docs/deploy/container/image-root.sh BINARY DIR
set -eu
umask 022
binary=$1 root=$2

# Mozilla's list as Debian ships it. The list in /etc/ssl may also have private CAs of this machine.
set -- /usr/share/ca-certificates/mozilla/*.crt
if [ ! -e "$1" ]; then
    echo "package: the image needs CA certificates; install ca-certificates" >&2
    exit 1
fi
install -D "$binary" "$root/usr/bin/braid"
install -d "$root/etc/ssl/certs"
install -d -m 1777 "$root/tmp"
printf '%s\0' "$@" | LC_ALL=C sort -z | xargs -0 awk 1 >"$root/etc/ssl/certs/ca-certificates.crt"
