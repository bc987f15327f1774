# Look for what the reproducible tests cannot find. Each job varies one thing, so that a failure points to its cause.
name: weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: random seeds
            make: test-all SEEDS=random
          - name: newest packages
            make: test-all docs PINS=
          - name: newest packages on the newest Python
            make: pythons-test PYTHONS=3.15 PINS=
            python: "3.15"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python || '3.14' }}
      - run: make ${{ matrix.make }}

  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 35 # 25 for the tests, and the installation
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16,
               17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make soak-test PART=${{ matrix.part }}
