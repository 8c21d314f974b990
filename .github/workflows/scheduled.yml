# The stages that .ci/run --all adds, and the tests on macOS and Windows.
name: Scheduled

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  linux:
    name: ${{ matrix.stages }} (Python ${{ matrix.python }})
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.15", stages: long }
          - { python: "3.14", stages: frameworks }
          - { python: "3.14", stages: cluster }
          - { python: "3.14", stages: release }
    uses: ./.github/workflows/stages.yml
    with:
      python: ${{ matrix.python }}
      stages: ${{ matrix.stages }}

  # The slower tests need Linux. macos-15-intel is an Intel Mac.
  portable:
    name: ${{ matrix.os }} (Python ${{ matrix.python }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, macos-15-intel, windows-latest]
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      # Windows starts the programs of a virtual environment differently, so use one, as users do.
      - name: Create and activate a virtual environment
        shell: python
        run: |
          import os, pathlib, venv
          venv.create(".venv", with_pip=True)
          programs = pathlib.Path(".venv", "Scripts" if os.name == "nt" else "bin")
          with open(os.environ["GITHUB_PATH"], "a", encoding="utf-8") as path:
              print(programs.absolute(), file=path)
      - name: Install without a compiler
        run: |
          python -m pip install --upgrade "pip>=25.1"
          python -m pip install --only-binary :all: --constraint constraints.txt \
            --editable ".[lab]" --group dev
      - name: Run the demo
        run: comlad demo
      - name: Run the quick tests
        run: python -m pytest -n auto --dist worksteal
      - name: Run the long portability tests
        run: python -m pytest -m long tests/integration/portability
