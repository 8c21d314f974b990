# actionlint checks this file (see .ci/run). It has not run on GitHub yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

env:
  PYTHON: python

jobs:
  linux:
    name: make ${{ matrix.targets }} (Python ${{ matrix.python }})
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.11", targets: check docs dist }
          - { python: "3.11", targets: demo test }
          - { python: "3.12", targets: demo test }
          - { python: "3.13", targets: demo test }
          - { python: "3.14", targets: demo test }
          - { python: "3.15", targets: demo test }
          - { python: "3.12", targets: install-test }
          - { python: "3.12", targets: long-test }
          - { python: "3.12", targets: torch-test examples-test }
          - { python: "3.12", targets: timm-test }
          - { python: "3.12", targets: flower-test nvflare-test }
          - { python: "3.12", targets: cluster-test }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      - name: Allow the user namespaces that link emulation needs
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: make ${{ matrix.targets }}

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
