# Checks the dependencies for security advisories, licenses and banned crates. It also runs weekly,
# because an advisory can be published at any time.
name: Audit

on:
  push:
    branches: [main]
  pull_request:
    paths: ["**/Cargo.toml", "**/Cargo.lock", deny.toml]
  schedule:
    - cron: "17 6 * * 1"
  workflow_call:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup update stable --no-self-update
      - run: cargo xtask audit
