name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      long-step:
        description: Long step to run instead of the quick ones
        type: string

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}-${{ inputs.long-step }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.long-step && 360 || 90 }}
    # The tests need Debian's packages, and root for namespaces, loop devices and io_uring.
    container:
      image: rust:1.95-bookworm
      options: --privileged --cgroupns=host --volume /dev:/dev --volume /tmp
      volumes: ["/usr/local/lib/android:/unused/android", "/usr/share/dotnet:/unused/dotnet"]
    env:
      BASALT_CACHE: /var/cache/basalt
      LONG_STEP: ${{ inputs.long-step }}
    steps:
      # GitHub promises only 14 GB of free disk, which the builds and the guests exceed.
      - run: rm -rf /unused/*/*
      - uses: actions/checkout@v5
        with:
          # Long steps build the earlier releases from the history.
          fetch-depth: 0
      # The runner's user owns the clone, and the tests run as root.
      - run: git config --global --add safe.directory "$PWD"
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/kube/go/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/cache@v4
        # The first job to end fills the key for good, and a long step builds only a part.
        if: ${{ !inputs.long-step }}
        with:
          path: /var/cache/basalt
          key: basalt-${{ hashFiles('Cargo.lock', 'tests/kube/go/go.sum', 'tests/e2e/guest/*') }}
          restore-keys: basalt-
      - run: rustup component add clippy rustfmt
      - run: cargo xtask test ${LONG_STEP:+--nightly --only "$LONG_STEP"}

  shipped:
    if: ${{ !inputs.long-step }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
      - run: rustup component add clippy
      - run: cargo xtask test --only shipped
