#!/bin/sh
# For `make book`: builds the manual as a site, and first installs mdBook if the right version is missing.
#
#   .ci/book.sh DIRECTORY
set -eu
cd "$(dirname "$0")/.."
site=${1:?name the directory of the site}
: "${CARGO:=cargo}"
: "${BRAID_CACHE:=$HOME/.cache/braid}"

fail() {
    echo "book: $*" >&2
    exit 1
}

have() {
    command -v "$1" >/dev/null 2>&1
}

have python3 || fail "python3 is missing; on Debian, run: sudo apt-get install python3"

# conda-forge has it ready; without micromamba it is compiled, once.
version=0.5.2
home=$BRAID_CACHE/mdbook-$version
PATH=$home/bin:$PATH
if [ "$(mdbook --version 2>/dev/null)" != "mdbook v$version" ]; then
    if ! have micromamba || ! micromamba create -q -y -p "$home" -c conda-forge "mdbook=$version"; then
        have "$CARGO" || fail "mdBook $version is missing, and so are micromamba and cargo; install Rust from https://rustup.rs"
        echo "book: compiling mdBook once; that takes minutes"
        CARGO_PROFILE_DEV_DEBUG=false "$CARGO" install --locked --debug --no-default-features --features search --root "$home" \
            "mdbook@$version" || fail "cannot install mdBook $version; install it yourself, or run: rustup update stable"
    fi
fi

python3 -B .ci/book.py "$site"
