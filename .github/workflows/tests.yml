# All logic is in the scripts, so each job can also run on your own machine. They install servers only as root.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
  workflow_call: # from release.yml; the event is then the tag's push, so the nightly job is skipped

permissions:
  contents: read

jobs:
  default:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the upgrade tests run the previous release
      - uses: actions/setup-python@v7
        id: python
        with:
          python-version-file: .python-version
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run
        env:
          PYTHON: ${{ steps.python.outputs.python-path }}

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: [simulator, bugs, drills, kills, steps, services, instances, brokers, databases, replicated, stores, fuzzing, tests, lowest, newest]
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - run: sudo --preserve-env env "PATH=$PATH" scripts/nightly ${{ matrix.part }}
