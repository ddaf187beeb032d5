name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  # The cache is too small for incremental state.
  CARGO_INCREMENTAL: 0

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # Debian 12 and root, so that setup installs what is missing.
    container:
      image: rust:1.95-bookworm
      # Tests of full and hanging disks mount file systems on loop devices, and fail in CI if they cannot.
      options: --init --privileged --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Go builds the etcd that the tests compare with.
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/compat/go.mod
          cache: false
      - uses: actions/cache@v4
        with:
          path: ~/.cache/braid
          key: test-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.ci/*.sh', 'tests/compat/go.mod', '.github/workflows/test.yml') }}
      # The cache has those of an earlier run.
      - run: rm -rf ~/.cache/braid/ci/target/nextest
      - run: .ci/run
      - name: Keep each test's duration
        if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v4
        with:
          name: junit
          path: ~/.cache/braid/ci/target/nextest/*/*.xml
          # Because of .cache.
          include-hidden-files: true
