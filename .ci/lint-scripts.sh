#!/bin/bash
# Lints every tracked script that is not listed in .ci/unlinted-scripts.txt: shell with shellcheck, Python with ruff, Go with go vet,
# JavaScript with oxlint. Checks the types of Python that is not a test with mypy, and those of the console with tsc. A linter is fetched
# only if there is a file for it.
set -euo pipefail
cd "$(dirname "$0")/.."
: "${BRAID_CACHE:=$HOME/.cache/braid}"

# Fixed versions, so that the same commit always gets the same result.
RUFF=ruff==0.14.0
MYPY=mypy==1.18.2
OXLINT=oxlint@1.14.0
TYPESCRIPT=typescript@5.9.3

fail() {
    echo "lint-scripts: $*" >&2
    exit 1
}

install_package() {
    command -v apt-get >/dev/null || fail "the Debian package $1, or what your system calls it, is missing"
    local install=(apt-get install -y --no-install-recommends "$1")
    [ "$(id -u)" = 0 ] || fail "$1 is missing; run: sudo apt-get update && sudo ${install[*]}"
    export DEBIAN_FRONTEND=noninteractive
    "${install[@]}" || { apt-get update && "${install[@]}"; } || fail "cannot install $1"
}

# Runs a linter from PyPI, given as NAME==VERSION, with the other arguments.
run_from_pypi() {
    local name=${1%%==*} home
    python3 -m pip --version >/dev/null 2>&1 || install_package python3-pip
    home=$BRAID_CACHE/linters/${1/==/-}-$(python3 -c 'import sys; print(sys.implementation.cache_tag)')
    if [ ! -e "$home/installed" ]; then
        PIP_ROOT_USER_ACTION=ignore python3 -m pip install --quiet --upgrade --target "$home" "$1" || fail "pip cannot fetch $1 into $home"
        touch "$home/installed"
    fi
    PYTHONPATH=$home "$home/bin/$name" "${@:2}"
}

# Runs a program of a package from npm, given as NAME@VERSION and the program's name, with the other arguments.
run_from_npm() {
    local home=$BRAID_CACHE/linters/${1/@/-}
    command -v npm >/dev/null || install_package npm
    if [ ! -e "$home/installed" ]; then
        npm install --silent --ignore-scripts --no-audit --no-fund --prefix "$home" "$1" || fail "npm cannot fetch $1 into $home"
        touch "$home/installed"
    fi
    "$home/node_modules/.bin/$2" "${@:3}"
}

# Sets `language` by a file's ending, or by its first line.
find_language() {
    local first='' shell='^#!.*[/ ](ba|da|k)?sh( |$)'
    language=${1##*.}
    [[ $language != bash ]] || language='sh'
    IFS= read -r -n 100 first <"$1" || true
    if [[ $first =~ $shell ]]; then
        language='sh'
    elif [[ $first == '#!'*python* ]]; then
        language=py
    fi
}

git rev-parse --git-dir >/dev/null || fail "only a git checkout says which files are tracked"
shell=() python=() typed=() go=() javascript=()
while IFS= read -r -d '' file; do
    [ -f "$file" ] || continue
    find_language "$file"
    case $language in
    sh) shell+=("./$file") ;;
    go) go+=("./$file") ;;
    js) javascript+=("./$file") ;;
    py)
        python+=("./$file")
        [[ /$file =~ /tests/|/test_[^/]*$|_test\.py$ ]] || typed+=("./$file")
        ;;
    esac
done < <(git ls-files -z | grep -zvxFf .ci/unlinted-scripts.txt)

failed=()
if ((${#shell[@]})); then
    command -v shellcheck >/dev/null || install_package shellcheck
    shellcheck --external-sources "${shell[@]}" || failed+=(shellcheck)
fi
if ((${#python[@]})); then
    run_from_pypi "$RUFF" check --quiet --no-cache "${python[@]}" || failed+=(ruff)
fi
# One at a time, because scripts in different folders may have the same name.
for file in "${typed[@]}"; do
    run_from_pypi "$MYPY" --strict --follow-imports=silent --no-error-summary --cache-dir "$BRAID_CACHE/linters/mypy-cache" "$file" ||
        failed+=(mypy)
done
if ! command -v go >/dev/null; then
    advice="go is missing, and Debian's is too old for the modules here; install it from https://go.dev/dl"
    [ -z "${CI:-}${BRAID_TEST_LONG:-}" ] || fail "$advice"
    echo "lint-scripts: SKIPPED ${#go[@]} Go files, which CI and make test-all check: $advice" >&2
    go=()
fi
for file in "${go[@]}"; do
    (
        cd "${file%/*}"
        # In a module, a file can only be checked with the rest of its package.
        if [ -f "$(go env GOMOD)" ]; then go vet .; else go vet "${file##*/}"; fi
    ) || failed+=("go vet")
done
if ((${#javascript[@]})); then
    run_from_npm "$OXLINT" oxlint --deny-warnings "${javascript[@]}" || failed+=(oxlint)
    types=$(mktemp -d)
    trap 'rm -r "$types"' EXIT
    python3 .ci/console-types.py proto/proto/braid/*.proto >"$types/messages.d.ts"
    # Not strict: JSON leaves out every field that is zero, so all are optional.
    run_from_npm "$TYPESCRIPT" tsc --noEmit --allowJs --checkJs --skipDefaultLibCheck --strictFunctionTypes --target es2022 --module es2022 \
        "$types/messages.d.ts" proxy/console/*.js || failed+=(tsc)
fi
((${#failed[@]} == 0)) || fail "failed: ${failed[*]}"
echo "lint-scripts: ${#shell[@]} shell, ${#python[@]} Python, ${#javascript[@]} JavaScript and ${#go[@]} Go files are clean"
