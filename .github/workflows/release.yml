# Builds and verifies the artifacts of a version tag, and attaches them to a draft release. A manual
# run on a branch stops before the release. CONTRIBUTING.md has the procedure.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/full.yml

  dist:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    # `--verify` needs Debian, and privileges to boot a system and to mount with FUSE.
    container:
      image: rust:1-bookworm
      options: --privileged
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: cargo xtask dist --verify
      # This reuses the binaries of the previous step.
      - run: cargo xtask wheel --rocksdb bundled
      - name: Test the wheel
        working-directory: target/dist
        run: |
          python3 -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install --no-index --find-links . arustio
          "$RUNNER_TEMP/venv/bin/python" -c 'import arustio; arustio.Server(mount_root=True).connect().write("/a", b"x")'
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ runner.arch }}
          path: target/dist/
          if-no-files-found: error

  image:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker build -f deploy/Dockerfile.source -t arustio/arustio:local .
      - name: Write and read a file in the image
        run: |
          docker run --detach --name server arustio/arustio:local
          timeout 60 sh -c 'until docker exec server arustio-server health --ready; do sleep 1; done'
          docker exec server arustio fs mount /data file:///data
          echo hello | docker exec --interactive server arustio fs copy-from-local - /data/a
          test "$(docker exec server arustio fs cat /data/a)" = hello
      - run: docker save arustio/arustio:local | gzip >"arustio-image-$(uname -m).tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: dist-image-${{ runner.arch }}
          path: arustio-image-*.tar.gz
          if-no-files-found: error

  release:
    if: github.ref_type == 'tag'
    needs: [ci, dist, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - name: Write the checksums of both architectures
        working-directory: dist
        run: sha256sum arustio* >SHA256SUMS
      - name: Check that the artifacts and the changelog have the tag's version
        run: |
          version=${GITHUB_REF_NAME#v}
          test -f "dist/arustio-$version-x86_64-linux.tar.gz"
          test -f "dist/arustio-$version-aarch64-linux.tar.gz"
          awk -v version="$version" '/^## / { found = $2 == version; next } found' CHANGELOG.md >notes.md
          test -s notes.md
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes-file notes.md
        env:
          GH_TOKEN: ${{ github.token }}
