# Runs each target that `make ci` omits in a job of its own. `sim` repeats the first 500 seeds, and `soak` simulates new ones.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      targets: ${{ steps.list.outputs.targets }}
    steps:
      - uses: actions/checkout@v6
      - id: list
        run: echo "targets=$(make nightly-targets | jq --compact-output --raw-input 'split(" ")')" >>"$GITHUB_OUTPUT"

  test:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        target: ${{ fromJSON(needs.list.outputs.targets) }}
    uses: ./.github/workflows/make.yml
    with:
      target: ${{ matrix.target }}
