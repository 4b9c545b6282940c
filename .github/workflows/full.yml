# Runs the jobs of `cargo xtask ci --full` in parallel, every night and before a release. That also
# finds new security advisories.
name: Full CI

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  full:
    strategy:
      fail-fast: false
      matrix:
        job:
          - console
          - monitoring
          - all-python
          - differential
          - two-mounts
          - large-e2e
          - stores
          - all-stores
          - exhaustive-crates
          - exhaustive-model
          - exhaustive-client
          - exhaustive-library
          - exhaustive-services
          - exhaustive-mount
          - interfaces-1
          - interfaces-2
          - interfaces-3
          - interfaces-4
          - interfaces-5
          - busy
          - benches
          - chaos
          - sim
          - kube
          - containers
          - install
          - assertions
          - rocksdb
          - rustdoc
          - features
          - standalone-1
          - standalone-2
          - msrv
          - archives
    uses: ./.github/workflows/ci.yml
    with:
      job: ${{ matrix.job }}
