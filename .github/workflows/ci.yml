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
    # The image has rustup, Go, Node and conda. The script installs the rest.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install Rust
        run: rustup toolchain install stable --profile minimal --component clippy,rustfmt
      # Without root, the tests with network namespaces and mounts are skipped. sudo would replace
      # PATH and HOME, which lead to cargo. conda provides a prebuilt RocksDB.
      - name: Run all checks
        run: sudo --preserve-env env "PATH=$PATH:$CONDA/condabin" "HOME=$HOME" .ci/run
