name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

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
      - uses: actions/cache@v4
        with:
          path: ~/.cache/braid
          key: test-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.ci/*.sh', '.github/workflows/test.yml') }}
      - run: .ci/run
