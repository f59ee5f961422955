# Builds and signs a draft release. CONTRIBUTING.md lists the repository settings that this needs.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/xtask.yml
    with:
      command: test

  # No cache and no third-party action can affect the files.
  build:
    uses: ./.github/workflows/xtask.yml
    with:
      command: dist --tag ${{ github.ref_name }}
      micromamba: false
      output: target/dist

  # The only job that has the key. It compiles xtask, but not Pintle, and cannot write to the repository.
  sign:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.100-bookworm
    environment: release
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Compile xtask before the key is in the environment
        run: cargo xtask --help
      - uses: actions/download-artifact@v7
        with:
          name: output
          path: target/dist
      - run: target/debug/xtask sign
        env:
          MINISIGN_SECRET_KEY: ${{ secrets.MINISIGN_SECRET_KEY }}
      - uses: actions/upload-artifact@v6
        with:
          name: signed
          path: target/dist
          if-no-files-found: error
          retention-days: 7

  # The only job that can write to the repository. It runs none of the repository's code.
  publish:
    needs: sign
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: signed
          path: dist
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --title "Pintle ${GITHUB_REF_NAME#v}" --notes "See CHANGELOG.md."
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
