# Runs for each change. Each job is one command that you can also run on a Debian machine.
name: tests

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: true

env:
  # In a container, the checkout belongs to another user.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  lints:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # The release that tests/run names. Clippy is what keeps I/O out of the core.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - run: tests/run lints

  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # The `rust-version` of Cargo.toml.
    container: rust:1.85-bookworm
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - run: cargo build --locked --all-targets --test ceph --test kernel

  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.95-bookworm
      # The lab starts its own Ceph, kernels and networks.
      # Tests wait for processes to be gone, so the first process has to reap orphans.
      options: --privileged --init
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - run: .ci/run
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        if: always()
        with:
          name: times
          path: target/times
          if-no-files-found: ignore
