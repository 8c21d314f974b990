# The stages that .ci/run --all adds, the other Python versions, macOS and Windows.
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
          - { python: "3.12", stages: test }
          - { python: "3.13", stages: test }
          - { python: "3.14", stages: test }
          - { python: "3.12", stages: long }
          - { python: "3.12", stages: torch-long examples }
          - { python: "3.12", stages: flower nvflare }
          - { python: "3.12", stages: installers }
          - { python: "3.12", stages: cluster }
          - { python: "3.12", stages: kubernetes }
    uses: ./.github/workflows/stages.yml
    with:
      python: ${{ matrix.python }}
      stages: ${{ matrix.stages }}

  # Much of the test suite reads /proc or uses network namespaces, so these jobs run a subset.
  portable:
    name: ${{ matrix.os }} (Python ${{ matrix.python }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
        python: ["3.11", "3.13", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      - name: Install
        run: |
          python -m pip install --upgrade "pip>=25.1"
          python -m pip install --constraint constraints.txt --editable ".[lab]" --group dev
      - name: Test the in-process engine, the devices and the client API
        run: python -m pytest -m "" tests/portability
      - name: Run the demo with a server and ten device processes
        if: runner.os == 'macOS'
        run: comlad demo --rounds 50
