name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.extended && 'Second tier' || 'First tier' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        extended: [false, true]
    # As root on Debian, xtask installs the packages that it needs. The init process reaps killed servers.
    container:
      image: rust:1.95-bookworm
      options: --init --shm-size=1g
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          # The API check reads the latest release from the history.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@v2
        with:
          key: extended-${{ matrix.extended }}
      - if: matrix.extended
        run: rustup component add clippy rustfmt
      - if: matrix.extended
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: cargo xtask test --yes ${{ matrix.extended && '--extended' || '' }}

  oldest-rust:
    name: Oldest supported Rust
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - name: Select the rust-version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          grep "Rust $version or later" README.md
          rustup toolchain install "$version" --profile minimal
          rustup override set "$version"
      - uses: Swatinem/rust-cache@v2
      - run: cargo build --locked --workspace --all-features --all-targets

  audit:
    name: Licences and advisories
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: cargo xtask audit
