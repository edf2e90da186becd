name: Languages
description: Installs micromamba and the languages of the inbox libraries, whose releases in Debian are too old.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    - shell: bash
      run: |
        micromamba create --yes --prefix /opt/languages --channel conda-forge python=3.15 nodejs=26 openjdk=25 maven=3.10
        echo /opt/languages/bin >> "$GITHUB_PATH"
