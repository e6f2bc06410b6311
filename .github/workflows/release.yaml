# On a tag such as v0.4.0: drafts a release, and pushes its image to this repository's registry as 0.4.0-draft. See CONTRIBUTING.md.
name: release
on:
  push:
    tags: ["v[0-9]*"]
permissions:
  contents: read
defaults:
  run:
    shell: bash
env:
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  package:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - name: The tag is the version of program and chart
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -Fx "version: ${GITHUB_REF_NAME#v}" helm/Chart.yaml
          grep -Fx "appVersion: \"${GITHUB_REF_NAME#v}\"" helm/Chart.yaml
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component llvm-tools
      - run: sudo apt-get update && sudo apt-get install -y fakeroot umoci
      - run: program=$(GUIDED=1 .ci/release/compile) && .ci/release/package "$program" target/dist
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/dist
          if-no-files-found: error

  publish:
    needs: package
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions: { contents: write, packages: write }
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - uses: actions/download-artifact@v5
        with: { path: target/dist, merge-multiple: true }
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" >> "$GITHUB_ENV"
      - run: .ci/release/finish target/dist
        env:
          RUNBOOK_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}/docs/alerts.md
      - name: Push one image for both processors, and draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          for arch in amd64 arm64; do
            skopeo copy "oci-archive:target/dist/outrigger-$version-linux-$arch.oci.tar" "docker://$IMAGE:$version-draft-$arch"
          done
          docker buildx imagetools create --tag "$IMAGE:$version-draft" "$IMAGE:$version-draft"-{amd64,arm64}
          gh release create "$GITHUB_REF_NAME" target/dist/* --draft --verify-tag --notes "Image: $IMAGE:$version. Changes: CHANGELOG.md."
