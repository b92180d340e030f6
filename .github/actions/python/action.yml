name: Python
description: Provides micromamba, and the Python of `.python-version`, which the runners and Debian 12 lack.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - run: |
        micromamba create --quiet --yes --prefix /opt/python --channel conda-forge "python=$(cat .python-version)"
        echo /opt/python/bin >>"$GITHUB_PATH"
      shell: bash
