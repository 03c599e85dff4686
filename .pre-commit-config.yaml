# Formats and lints each commit. Install with `pre-commit install`.
repos:
  - repo: local
    hooks:
      - id: fix
        name: format and lint
        entry: make fix
        language: system
        types_or: [python, javascript, css]
        pass_filenames: false
