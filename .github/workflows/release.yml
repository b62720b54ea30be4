name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Check that PUBLISHED_FROM names this repository
        run: grep -Fx "PUBLISHED_FROM = \"$GITHUB_SERVER_URL/$GITHUB_REPOSITORY\"" sdk/orbit_sdk/contract/publication.py
      - name: Build both packages
        run: |
          python -m pip install build twine
          python -m build --outdir dist/orbit-sdk sdk
          python -m build --outdir dist/orbit-server .
      - name: Check their metadata, and that they install with the tag's version
        run: |
          python -m twine check --strict dist/*/*
          version="${GITHUB_REF_NAME#v}"
          python -m pip install dist/*/*.whl "orbit-sdk[cli]==$version" "orbit-server==$version"
          orbit --version
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: dist

  # Only this job can get PyPI's token, and it runs none of the project's code.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    strategy:
      fail-fast: false
      matrix:
        package: [orbit-sdk, orbit-server]
    environment: ${{ matrix.package }}
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: packages
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: dist/${{ matrix.package }}
