name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: make ${{ matrix.target }} ${{ matrix.engine }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - target: test-all
          - target: test-release
          # A job for each engine, because together they take hours.
          - {target: test-engines, engine: vllm}
          - {target: test-engines, engine: lmcache}
          - {target: test-engines, engine: sglang}
          - {target: test-engines, engine: transformers}
          - {target: test-engines, engine: resp}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases, and skip in a shallow clone
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      # Installs helm, and other Pythons for SGLang and tests/test_environments.py.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: sudo .ci/install-packages
      # As root, or the tests that need network namespaces skip.
      - run: sudo env "PATH=$PATH" KVORUM_NATIVE=required make ${{ matrix.target }} ENGINES=${{ matrix.engine }}
