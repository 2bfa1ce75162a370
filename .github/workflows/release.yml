# The steps of docs/internals/releasing.md that are too slow for every commit.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        command:
          # This includes test-env/release-tests/upgrade.
          - test-env/test --heavy
          - test-env/release-tests/minimum-rust
          - test-env/vm
          - test-env/vm -- test-env/vm.d/devices
          - VM_CPUS=1 VM_CLOCK=1 test-env/vm -- test-env/vm.d/failover --quick
          - test-env/vm.d/nics
          - test-env/release-tests/booted
          - test-env/release-tests/restart
          - test-env/release-tests/package
          - test-env/release-tests/native-packages
          - test-env/release-tests/migration
          - test-env/release-tests/recipes
          - test-env/release-tests/postgresql
          - test-env/release-tests/netplan
          - test-env/release-tests/debian13
          - test-env/fresh
          - test-env/fresh --debian 13
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          # test-env/release-tests/upgrade builds the last release.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: ${{ matrix.command }}

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: cargo install --locked cargo-deny
      - run: test-env/lint advisories

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: packaging/build-release
      - run: test-env/release-tests/artefacts
      # test-env/release-tests/kubernetes fetches Kubernetes and etcd with micromamba.
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: test-env/release-tests/kubernetes
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: packaging/build-release --arm64
      - run: test-env/release-tests/arm64
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: target/dist

  docker:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
      - run: docker load --input amd64/*.oci.tar
      - run: docker run --rm "$(docker images --quiet localhost/onemac)" --version
