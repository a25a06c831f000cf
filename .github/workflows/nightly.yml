# Runs everything that is too slow for each change, every night. Each job is one command
# that you can also run on a Debian machine.
name: nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly-${{ github.ref }}
  cancel-in-progress: false

env:
  # A run by hand plays fixed seeds, so that it can be repeated.
  RBD_PREFLIGHT_NEW_SEEDS: ${{ github.event_name == 'schedule' }}
  # In a container, the checkout belongs to another user.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  tests:
    name: ${{ matrix.command }}
    strategy:
      fail-fast: false
      matrix:
        command:
          - tests/run bookworm
          - tests/run trixie
          - tests/run sid
          - tests/run bookworm kernel
          - tests/run trixie kernel
          - tests/run backports kernel
          - tests/run sid kernel
          - tests/run sid on-trixie
          - tests/run sid on-backports
          - tests/run slow
          - tests/run simulation
          - tests/run storm
          - tests/run package
          - tests/first-steps
          - tests/scripts/mutants --shard 0/4
          - tests/scripts/mutants --shard 1/4
          - tests/scripts/mutants --shard 2/4
          - tests/scripts/mutants --shard 3/4
          - tests/scripts/deny
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: rust:1.100-bookworm
      # The lab starts its own Ceph, kernels and networks, and uses /dev/kvm.
      # Tests wait for processes to be gone, so the first process has to reap orphans.
      options: --privileged --init
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          # The earlier releases are built from their commits.
          fetch-depth: 0
      - run: $COMMAND
        env:
          COMMAND: ${{ matrix.command }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        if: always()
        with:
          name: times-${{ strategy.job-index }}
          path: target/times
          if-no-files-found: ignore

  # A test may need a newer Ceph or QEMU than one job has. Another job must have run it then.
  all-tested:
    needs: tests
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: times*
          path: jobs
      - run: tests/lab/never-tested jobs/*
