name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # New advisories appear without any change to the code.
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  BUILD_PACKAGES: build-essential pkg-config libnftnl-dev libmnl-dev libssl-dev

jobs:
  unprivileged:
    name: cargo test, without root
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - run: sudo apt-get update && xargs sudo apt-get install -y <<<"$BUILD_PACKAGES"
      - run: cargo test --workspace --locked

  full:
    name: test-env/test --all on Debian 12
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The lab needs Debian's packages and the right to create network namespaces. --init reaps the processes that it kills.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade test builds the last release.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: test-env/test --all
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: test-logs
          path: target/test-logs

  minimum-rust:
    name: Minimum Rust version
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: sudo apt-get update && xargs sudo apt-get install -y <<<"$BUILD_PACKAGES"
      - run: test-env/release-tests/minimum-rust

  lint:
    name: Scripts, dependencies and advisories
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
      - run: echo "$RUNNER_TEMP/bin" >>"$GITHUB_PATH"
      - run: test-env/lint
      - run: test-env/lint advisories

  fuzz:
    name: Fuzz targets, 30 seconds each
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: sudo apt-get update && xargs sudo apt-get install -y <<<"$BUILD_PACKAGES"
      - run: rustup toolchain install --profile minimal nightly && cargo install --locked cargo-fuzz
      - run: RUSTUP_TOOLCHAIN=nightly fuzz/run 30
