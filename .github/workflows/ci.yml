name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    # The image has rustup and conda. The steps add compilers, and the script installs the rest.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install Rust
        run: |
          rustup toolchain install 1.100 --profile minimal --component clippy,rustfmt
          rustup default 1.100
      - name: Install GCC
        run: |
          "$CONDA/bin/conda" create --yes --quiet --prefix "$RUNNER_TEMP/gcc" \
            --override-channels --channel conda-forge gcc=16 gxx=16
          echo "$RUNNER_TEMP/gcc/bin" >>"$GITHUB_PATH"
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/kubernetes/go.mod
          cache: false
      - uses: actions/setup-node@v5
        with:
          node-version-file: tests/clients/package.json
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # Without root, the tests with network namespaces and mounts are skipped. sudo would replace
      # PATH and HOME, which lead to cargo. conda provides a prebuilt RocksDB.
      - name: Run all checks
        run: sudo --preserve-env env "PATH=$PATH:$CONDA/condabin" "HOME=$HOME" .ci/run
