# The stages of .ci/run that every change must pass. scheduled.yml has the others.
# actionlint checks the workflows. They have not run on GitHub yet.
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

jobs:
  linux:
    name: ${{ matrix.stages }} (Python ${{ matrix.python }})
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.14", stages: check }
          - { python: "3.14", stages: test }
          - { python: "3.15", stages: test }
          - { python: "3.15", stages: central torch }
          - { python: "3.14", stages: compose }
    uses: ./.github/workflows/stages.yml
    with:
      python: ${{ matrix.python }}
      stages: ${{ matrix.stages }}
