name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      size:
        description: Size of the soak and scale tests
        type: choice
        options: [small, large]

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      shards: ${{ steps.list.outputs.shards }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/python
      - id: list
        shell: bash
        run: |
          numbers="$(make list-shards | cut -d ' ' -f 1 | paste -s -d ,)"
          echo "shards=[$numbers]" >>"$GITHUB_OUTPUT"

  shard:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        shard: ${{ fromJSON(needs.list.outputs.shards) }}
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # The tests create namespaces and cgroups, and need a process that reaps orphans.
      options: --privileged --init
    timeout-minutes: ${{ inputs.size == 'large' && 360 || 120 }}
    env:
      MAXWELL_TEST_SIZE: ${{ inputs.size }}
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make test-full SHARD=${{ matrix.shard }}
