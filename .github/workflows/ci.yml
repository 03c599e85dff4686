# The gate that every change must pass. The other tests are in nightly.yml.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  # `.ci/run` installs the oldest and the newest Python itself, and unpacks Debian's servers.
  gate:
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm
      options: --privileged --init
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests/support/previous_release.py takes the last release from the history.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
