name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # by the release

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  KVORUM_NATIVE: required # or a module that does not build would leave only the Python code tested

jobs:
  test:
    name: Python ${{ matrix.python }} on ${{ matrix.runner }}
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases, and skip in a shallow clone
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
      - run: .ci/run test

  parts:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part: [check, demo, smoke, vllm, kubernetes]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      # As root, for packages and network namespaces.
      - run: sudo env "PATH=$PATH" .ci/run packages ${{ matrix.part }}

  build:
    name: Workflows, packages and site
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: make check-workflows dist site

  image:
    name: Image
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: make image BUILDER=docker IMAGE=kvorum
      - name: Store and fetch in it, restricted as in a pod of the chart
        run: docker run --rm --interactive --read-only --tmpfs /tmp --cap-drop ALL --entrypoint python kvorum - <tests/check_install.py
