# Runs `.ci/run`, so a failure can be reproduced locally.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      job:
        description: The job of the full run, instead of the checks for every change
        type: string
        default: ""

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}-${{ inputs.job }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      # The cache action saves this directory.
      CARGO_BUILD_BUILD_DIR: ${{ github.workspace }}/target
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup update stable --no-self-update
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ !inputs.job }}
      - name: Allow the user namespaces that some tests create
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Free disk space
        if: inputs.job
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # The built-in cluster of `cargo xtask kube` needs cgroup v1, which the runner does not have.
      - name: Start a Kubernetes cluster
        if: inputs.job == 'kube'
        run: |
          echo '{kind: Cluster, apiVersion: kind.x-k8s.io/v1alpha4, nodes: [{role: control-plane}, {role: worker}]}' | kind create cluster --config -
          kubectl taint node kind-control-plane node-role.kubernetes.io/control-plane-
          kubectl delete storageclass standard
          echo 'ARUSTIO_KUBE_LOAD_IMAGE=kind load image-archive' >>"$GITHUB_ENV"
      # The runner has Compose only as a Docker plugin.
      - name: Provide the docker-compose command
        if: inputs.job == 'containers'
        run: sudo ln -sf /usr/libexec/docker/cli-plugins/docker-compose /usr/local/bin/
      - name: Run the checks as root
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run ${{ inputs.job }}
      - name: Make the build readable for the cache action
        run: sudo chown -R "$USER" target "$HOME/.cargo"
      - uses: actions/upload-artifact@v4
        if: failure() && !inputs.job
        with:
          name: ci-logs
          path: target/ci/logs/
