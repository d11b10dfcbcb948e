# https://docs.readthedocs.com/platform/stable/config-file/v2.html
version: 2

sphinx:
  configuration: docs/conf.py

build:
  os: ubuntu-24.04
  tools:
    python: "3.15"
  jobs:
    install:
      - python -m pip install --constraint requirements/dev.txt '.[docs]'
    build:
      # The default command would use docs/ as the source folder, but the pages link to files in the repository root.
      html:
        - python -m sphinx --fail-on-warning --conf-dir docs . "$READTHEDOCS_OUTPUT/html"
