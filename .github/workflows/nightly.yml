# Everything that the gate leaves out, every night and before a release (see tests/README.md).
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

env:
  # Each run has a new ID, which it keeps when you rerun its jobs.
  SEED: ${{ github.run_id }}
  SCALE: 2
  PYTHON: python # Otherwise, `make` prefers the version in .python-version.

jobs:
  # The gate runs these tests too, but only on 3.15, and always with the same seed.
  quick:
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    env:
      DJANGO: ${{ matrix.python == '3.14' && '5.2' || '' }}
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests/support/previous_release.py takes the last release from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make test SEED="$SEED" SCALE="$SCALE"

  # These tests unpack Debian's servers and Chromium, and create network namespaces.
  all:
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
        part: [kernel, features, hosting, operations, pairs, real-pairs, planted-bugs]
    env:
      DJANGO: ${{ matrix.python == '3.14' && '5.2' || '' }}
    runs-on: ubuntu-latest
    container:
      image: python:${{ matrix.python }}-bookworm
      options: --privileged --init
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install the system packages
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends iproute2 libev-dev maven
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make test-all PART=${{ matrix.part }} SEED="$SEED" SCALE="$SCALE"
        timeout-minutes: 80
      - name: Show how far the simulations got
        if: failure()
        run: cat build/simulations.log

  # The seeds count up from the run's ID, so rerunning the job doesn't get rid of one that fails.
  sim:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make sim MINUTES=60 SEED="$SEED"
      - name: Save the plans of the runs that failed
        if: failure()
        uses: actions/upload-artifact@v5
        with:
          name: sim-failures
          path: sim-failures
          overwrite: true

  # The tests that need only Python.
  macos:
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      # With the slow tests and those that start processes, which differ most between systems.
      - run: make test REST='$(HEAVY)' SEED="$SEED" SCALE=1

  # With the lowest and the newest version of each dependency.
  dist:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
        python: ["3.14", "3.15"]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make dist ONLY=${{ matrix.python }}
      - if: matrix.os == 'ubuntu-latest' && matrix.python == '3.14'
        uses: actions/upload-artifact@v5
        with:
          name: dist
          path: dist/microos-*
          if-no-files-found: error
          overwrite: true
