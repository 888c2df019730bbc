# Publishes a tag. The logic is in dev/dist and dev/release; see docs/internals/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/checks.yml

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: dev/release notes "$GITHUB_REF_NAME"
      - run: sudo apt-get update && sudo apt-get install --yes musl-tools
      - run: make dist
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: |
            target/dist/pgoutbox-*
            target/dist/*.deb
          if-no-files-found: error

  publish:
    needs: [checks, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          pattern: ubuntu-*
          path: target/assets
          merge-multiple: true
      - run: dev/release assemble "$GITHUB_REF_NAME" "$GITHUB_REPOSITORY" target/assets
      # skopeo and Helm also read Docker's credentials.
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - run: dev/release publish "$GITHUB_REF_NAME" "$GITHUB_REPOSITORY" target/assets
