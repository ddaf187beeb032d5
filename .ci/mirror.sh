#!/bin/sh
# Makes DIRECTORY a copy of this checkout's files, except untracked ones that git ignores. Files that are already equal keep their times, so that
# cargo compiles only what has changed. Everything else in DIRECTORY is deleted, apart from target/.
#
#   .ci/mirror.sh DIRECTORY
set -eu
cd "$(dirname "$0")/.."
mirror=${1:?name the directory}
mark=$mirror/.git/mirror

if [ ! -e "$mark" ]; then
    if [ -n "$(ls -A "$mirror" 2>/dev/null)" ]; then
        echo "mirror: $mirror has files that this script did not put there; delete it, or name another directory" >&2
        exit 1
    fi
    git init --quiet --initial-branch=main "$mirror"
    touch "$mark"
fi
mirror=$(cd "$mirror" && pwd)

# A new index has no times to trust, so git reads every file.
index=$mirror/.git/submitted
# A run that was killed may have left locks.
rm -f "$index" "$index.lock" "$mirror/.git/index.lock"
git ls-files -z --cached --others --exclude-standard >"$index.files"
GIT_INDEX_FILE=$index git --git-dir="$mirror/.git" --work-tree=. update-index --add --remove --replace -z --stdin <"$index.files"
tree=$(GIT_INDEX_FILE=$index git --git-dir="$mirror/.git" write-tree)

cd "$mirror"
git update-index -q --refresh || true
git read-tree --reset -u "$tree"
git clean --quiet -ffdx --exclude=/target
git prune
