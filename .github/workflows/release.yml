name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.95-bookworm
      # The package test uses mounts and namespaces.
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check the version, and extract the release notes
        run: |
          version=${GITHUB_REF_NAME#v}
          require() { grep -qxF "$1" "$2" || { echo "::error::$2 lacks the line: $1"; exit 1; }; }
          require "version = \"$version\"" Cargo.toml
          require "version: $version" docs/deploy/helm/braid/Chart.yaml
          require "appVersion: $version" docs/deploy/helm/braid/Chart.yaml
          require "## $version" docs/CHANGELOG.md
          mkdir -p target
          docs=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs
          awk -v version="$version" '/^## / { inside = $2 == version; next } inside' docs/CHANGELOG.md |
            sed -E "s|\]\(([^):]+)\)|]($docs/\1)|g" >target/notes.md
      - name: Install the test's tools, and current CAs for the image
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates debootstrap etcd-client iproute2 jq openssl python3
      - run: make package package-test
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: |
            target/package
            target/notes.md
          if-no-files-found: error

  publish-packages:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" package/* --verify-tag --title "braid ${GITHUB_REF_NAME#v}" --notes-file notes.md

  publish-image:
    # That job fails if the release exists, so a second build cannot replace a published image.
    needs: publish-packages
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - name: Push the tested image
        env:
          TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          echo "$TOKEN" | skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          skopeo copy "oci-archive:package/braid_${version}_amd64_image.tar" "docker://ghcr.io/${GITHUB_REPOSITORY,,}:$version"
