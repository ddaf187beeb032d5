name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # Nothing is built twice.
  CARGO_INCREMENTAL: 0

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        target: [test-all, explore]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.95-bookworm
      # Tests of full and hanging disks mount file systems on loop devices.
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
      - run: make ${{ matrix.target }} MINUTES=60
      - name: Keep each test's duration
        if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v4
        with:
          name: junit-${{ matrix.target }}
          path: target/nextest/*/*.xml
      - name: Keep the renewed seeds of broken rules
        if: ${{ !cancelled() && matrix.target == 'explore' }}
        uses: actions/upload-artifact@v4
        with:
          name: rule-seeds
          path: tests/simulation/tests/rule_seeds.txt

  compat:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.95-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/compat/go.mod
          cache: false
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - name: Install the clients' tools
        env:
          DEBIAN_FRONTEND: noninteractive
        run: |
          apt-get update
          apt-get install -y --no-install-recommends default-jdk-headless maven python3-pip iproute2 \
            libgrpc++-dev libprotobuf-dev protobuf-compiler-grpc patroni python3-etcd postgresql
      - run: make compat

  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make setup-build
      - name: Check with the rust-version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --no-self-update
          cargo "+$version" check --locked --workspace --all-targets

  # Not for each commit: a new advisory would fail changes that have nothing to do with it.
  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: EmbarkStudios/cargo-deny-action@v2
