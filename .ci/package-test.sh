#!/bin/sh
# Tries packages as users get them: installs the Debian package into a fresh Debian, starts each role as its unit does, and
# removes the package again; then starts the image with the user and the command that it names, and lets it list a bucket over HTTPS.
# Each has a network of its own. Needs root.
#
#   .ci/package-test.sh target/package
set -eu

fail() {
    echo "package-test: $*" >&2
    exit 1
}

# Waits until the server in $1 is well, writes a key and reads it back, and ends the server, whose process is $2.
serves() {
    tries=0
    until chroot "$1" /usr/bin/braid admin health >"$work/health" 2>&1; do
        tries=$((tries + 1))
        if ! kill -0 "$2" 2>/dev/null || [ "$tries" -ge 60 ]; then
            fail "no server is well in $1: $(cat "$work/health" "$work/log")"
        fi
        sleep 1
    done
    etcdctl put /tried "$1" >/dev/null
    [ "$(etcdctl get --print-value-only /tried)" = "$1" ] || fail "the server in $1 has lost a key"
    kill "$2"
    wait "$2" || fail "the server in $1 did not stop well: $(cat "$work/log")"
}

# ---- inside: nothing of this machine's network, and all processes end with this one

if [ "${1:-}" = --inside ]; then
    work=$2 packages=$3
    ip link set lo up

    root=$work/debian
    mount -t proc proc "$root/proc"
    cp "$packages"/braid_*.deb "$root/tmp/braid.deb"
    chroot "$root" dpkg --install /tmp/braid.deb
    chroot "$root" braid version
    [ -s "$root/usr/share/man/man1/braid-server.1.gz" ] || fail "there is no page for man"
    chroot "$root" bash -c 'source /usr/share/bash-completion/completions/braid && complete -p braid' >/dev/null
    # What systemd does for the units.
    chroot "$root" install -d -m 700 -o braid -g braid /var/lib/braid /var/lib/braid-store
    start_unit() {
        # shellcheck disable=SC2046 # a list of words
        chroot --userspec=braid:braid "$root" $(sed -n 's/^ExecStart=//p' "$root/usr/lib/systemd/system/$1.service") \
            >>"$work/log" 2>&1 &
    }
    : >"$work/log"
    start_unit braid
    serves "$root" $!

    pids='' tries=0
    for unit in braid braid-store braid-proxy; do
        start_unit $unit
        pids="$! $pids"
    done
    until chroot "$root" braid admin --endpoints http://127.0.0.1:2389 store list 2>&1 | grep -w disk1 | grep -qw up; do
        tries=$((tries + 1))
        [ "$tries" -lt 60 ] || fail "the proxy does not list the store: $(cat "$work/log")"
        sleep 1
    done
    for pid in $pids; do
        kill "$pid"
        wait "$pid" || fail "a unit's process did not shut down cleanly: $(cat "$work/log")"
    done
    chroot "$root" dpkg --remove braid
    [ ! -e "$root/usr/bin/braid" ] || fail "the program is still there"
    if [ ! -e "$root/etc/braid.toml" ] || [ ! -d "$root/var/lib/braid" ]; then
        fail "settings or data went with the program"
    fi

    image=$work/image root=$work/container
    mkdir "$image" "$root"
    tar --extract --file "$(ls "$packages"/braid_*_image.tar)" -C "$image"
    blob() {
        echo "$image/blobs/$(jq -r "$2.digest" "$1" | tr : /)"
    }
    manifest=$(blob "$image/index.json" '.manifests[0]')
    config=$(blob "$manifest" .config)
    tar --extract --gzip --file "$(blob "$manifest" '.layers[0]')" -C "$root"
    # What container engines put beside an image.
    mkdir "$root/dev" "$root/proc"
    mount --bind "$work/debian/dev" "$root/dev"
    mount -t proc proc "$root/proc"
    user=$(jq -r .config.User "$config")
    # Kubernetes can only tell from a number that the user is not root.
    case $user in [1-9]*:[1-9]*) ;; *) fail "the image runs as '$user'" ;; esac
    here=$(dirname "$0")
    jq -r '.config | "USER " + .User, "ENTRYPOINT " + (.Entrypoint | tojson), "CMD " + (.Cmd | tojson) | gsub(","; ", ")' "$config" |
        grep -vxFf "$here/../docs/deploy/container/Containerfile" && fail "the Containerfile lacks these lines"
    # shellcheck disable=SC2046 # a list of words
    chroot --userspec="$user" "$root" $(jq -r '.config.Entrypoint + .config.Cmd | join(" ")' "$config") >"$work/log" 2>&1 &
    serves "$root" $!

    authorities=$root/etc/ssl/certs/ca-certificates.crt
    openssl storeutl -noout -text -certs "$authorities" | grep 'Amazon Root CA 1' >/dev/null ||
        fail "the image does not trust S3's authority"
    chroot --userspec="$user" "$root" /usr/bin/braid certificates /tmp/tls --name bucket --hosts 127.0.0.1 >/dev/null
    lists() {
        python3 "$here/empty_bucket.py" "$root/tmp/tls/bucket.pem" "$root/tmp/tls/bucket-key.pem" \
            chroot --userspec="$user" "$root" /usr/bin/braid backup list s3://bucket/braid >"$work/log" 2>&1
    }
    if lists || ! grep -q "server's certificate" "$work/log"; then
        fail "an unknown authority is not refused: $(cat "$work/log")"
    fi
    cat "$root/tmp/tls/ca.pem" >>"$authorities"
    lists || fail "the program does not use the image's authorities: $(cat "$work/log")"
    echo "package-test: the package and the image work"
    exit
fi

# ---- outside: a fresh Debian

[ "$(id -u)" = 0 ] || fail "chroot needs root"
for program in debootstrap etcdctl ip jq openssl python3; do
    command -v "$program" >/dev/null || fail "$program is missing; install debootstrap, etcd-client, iproute2, jq, openssl, python3"
done
packages=$(realpath "$1")
[ -e "$(ls "$packages"/braid_*.deb)" ] || fail "no package in $1; make package makes them"
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
suite=$(. /etc/os-release && echo "${VERSION_CODENAME:-stable}")
debootstrap --variant=minbase "$suite" "$work/debian" >"$work/log" || fail "no fresh Debian: $(tail -n 5 "$work/log")"
unshare --mount --net --pid --fork --kill-child "$0" --inside "$work" "$packages"
