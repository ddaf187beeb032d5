#!/bin/sh
# Checks that tests/features enables all features of all external crates, so that `cargo test -p NAME` shares the workspace's build.
set -eu
cd "$(dirname "$0")/.."
: "${CARGO:=cargo}"

# One line for each external crate and its features.
features() {
    tree=$("$CARGO" tree --locked --edges normal,build,dev --prefix none --format '{p} {f}' "$@")
    printf '%s\n' "$tree" | sed -e 's/ (\*)$//' -e '/^braid/d' -e '/^$/d' | sort -u
}

unified=$(features -p braid-features)
workspace=$(features --workspace)
if printf '%s\n' "$workspace" | grep -vxF "$unified" >&2; then
    echo "lint-features: tests/features/Cargo.toml lacks the crates or features above; add the dependency that brings them" >&2
    exit 1
fi
