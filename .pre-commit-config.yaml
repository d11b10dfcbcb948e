# The hooks use the tools in .venv, so that they have the same versions as `make lint` and CI.
default_install_hook_types: [pre-commit, pre-push]
default_stages: [pre-commit]
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, markdown]
      - id: lint
        name: make lint
        entry: make lint
        language: system
        always_run: true
        pass_filenames: false
        stages: [pre-push]
