name: Set up
description: Provides the tools that the Makefile does not install, and restores its caches.

runs:
  using: composite
  steps:
    # The checkout belongs to the runner's user, but the container runs as root.
    - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    - run: rustup component add clippy rustfmt
      shell: bash
    - uses: ./.github/actions/python
    - uses: actions/cache@v5
      with:
        path: |
          ~/.cache/maxwell
          ~/.cache/zig
          /usr/local/cargo/registry
        key: ${{ github.workflow }}-${{ hashFiles('Cargo.*', 'crates/**', 'requirements/*.txt') }}
        restore-keys: ${{ github.workflow }}-
