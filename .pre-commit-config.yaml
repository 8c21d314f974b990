# Install with make hooks. The hooks use the pinned tools in .venv, so they work offline.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi, jupyter]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi, jupyter]
      - id: import-layers
        name: import layers
        entry: .venv/bin/lint-imports --no-logo
        language: system
        files: ^(common|server|device|deploy|cli)/.*\.py$
        pass_filenames: false
      - id: buf-lint
        name: buf lint
        entry: npx --yes @bufbuild/buf@1.76.0 lint proto
        language: system
        files: ^proto/
        pass_filenames: false
      - id: buf-breaking
        name: buf breaking
        entry: npx --yes @bufbuild/buf@1.76.0 breaking proto --against proto/baseline.binpb
        language: system
        files: ^proto/
        pass_filenames: false
