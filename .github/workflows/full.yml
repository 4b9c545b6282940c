# Runs `cargo xtask ci --full` every night. That also finds new security advisories.
name: Full CI

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml
    with:
      full: true
