name: Wheels

on:
  push:
    tags: ["*"]

permissions:
  contents: read

jobs:
  wheels:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/python
      # A release restores no cache.
      - run: make dist
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist/
          if-no-files-found: error
