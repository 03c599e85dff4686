# Publishes the distributions that CI has tested, with PyPI's trusted publishing.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  nightly:
    uses: ./.github/workflows/nightly.yml

  publish:
    needs: [ci, nightly]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: pypi # Give this environment required reviewers.
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v6
        with:
          name: dist
          path: dist
      - name: Check that the tag matches the version
        run: test -f "dist/microos-${GITHUB_REF_NAME#v}.tar.gz"
      - uses: pypa/gh-action-pypi-publish@release/v1
