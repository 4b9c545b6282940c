# Runs `.ci/run`, so a failure can be reproduced locally.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      full:
        description: Also run the slow checks
        type: boolean
        default: false

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.full && 360 || 90 }}
    env:
      # The cache action saves this directory.
      CARGO_BUILD_BUILD_DIR: ${{ github.workspace }}/target
      CARGO_INCREMENTAL: 0
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup update stable --no-self-update
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ !inputs.full }}
      - name: Allow the user namespaces that some tests create
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      # The built-in cluster of `cargo xtask kube` needs cgroup v1, which the runner does not have.
      - name: Free disk space and start a Kubernetes cluster
        if: inputs.full
        run: |
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet
          echo '{kind: Cluster, apiVersion: kind.x-k8s.io/v1alpha4, nodes: [{role: control-plane}, {role: worker}]}' | kind create cluster --config -
          kubectl taint node kind-control-plane node-role.kubernetes.io/control-plane-
          kubectl delete storageclass standard
          echo 'ARUSTIO_KUBE_LOAD_IMAGE=kind load image-archive' >>"$GITHUB_ENV"
      # The runner has Compose only as a Docker plugin.
      - name: Provide the docker-compose command
        if: inputs.full
        run: sudo ln -sf /usr/libexec/docker/cli-plugins/docker-compose /usr/local/bin/
      - name: Run the checks as root
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run ${{ inputs.full && '--full' || '' }}
      - name: Make the build readable for the cache action
        run: sudo chown -R "$USER" target "$HOME/.cargo"
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: ci-logs
          path: target/ci/logs/
