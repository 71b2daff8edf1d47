# CONTRIBUTING.md lists the release steps, and the repository settings that this needs.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  notes:
    name: Version and notes
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Check that the tag names the package's version
        run: |
          version=$(python3 -c 'import tomllib; print(tomllib.load(open("pyproject.toml", "rb"))["project"]["version"])')
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::the tag is $GITHUB_REF_NAME: expected v$version"
            exit 1
          fi
      - name: Take the highlights from the changelog
        run: |
          version=${GITHUB_REF_NAME#v}
          awk -v version="$version" '/^##/ { inside = ($2 == version); next } inside' CHANGELOG.md >notes.md
          if ! grep -q . notes.md; then
            echo "::error::CHANGELOG.md has no highlights for $version"
            exit 1
          fi
          echo "Before you upgrade, read the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)." >>notes.md
      - uses: actions/upload-artifact@v7
        with:
          name: notes
          path: notes.md

  packages:
    name: Packages on ${{ matrix.runner }}
    needs: notes
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: make dist-manylinux
      # The wheels were built against a later OpenSSL than this runner's 3.0.
      - name: Check a wheel on another distribution
        run: |
          python -m venv "$RUNNER_TEMP/env"
          "$RUNNER_TEMP/env/bin/pip" install dist/manylinux/*-cp315-*.whl
          "$RUNNER_TEMP/env/bin/python" tests/check_install.py
      - uses: actions/upload-artifact@v7
        with:
          name: dist-wheels-${{ runner.arch }}
          path: dist/manylinux/*.whl
          if-no-files-found: error
      - if: runner.arch == 'X64'
        uses: actions/upload-artifact@v7
        with:
          name: dist-sdist-and-chart
          path: |
            dist/*.tar.gz
            dist/*.tgz
          if-no-files-found: error

  site:
    name: Site
    needs: notes
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make site
      - uses: actions/upload-pages-artifact@v5
        with:
          path: build/site

  image:
    name: Image on ${{ matrix.runner }}
    needs: [ci, packages, site]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: make image BUILDER=docker IMAGE=kvorum
      - run: docker run --rm --interactive --entrypoint python kvorum - <tests/check_install.py
      - name: Push this architecture's image
        if: vars.IMAGE != ''
        env:
          IMAGE: ${{ vars.IMAGE }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          docker login "${IMAGE%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          image="$IMAGE:${GITHUB_REF_NAME#v}-$(dpkg --print-architecture)"
          docker tag kvorum "$image"
          docker push "$image"

  publish-image:
    name: Publish the image
    needs: image
    if: vars.IMAGE != ''
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions: {}
    steps:
      - name: Join both architectures under the chart's default tag
        env:
          IMAGE: ${{ vars.IMAGE }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          docker login "${IMAGE%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          image="$IMAGE:${GITHUB_REF_NAME#v}"
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"

  publish-packages:
    name: Publish the packages
    needs: image
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: notes
      - uses: actions/download-artifact@v8
        with:
          pattern: dist-*
          path: dist
          merge-multiple: true
      - env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag --notes-file notes.md

  publish-site:
    name: Publish the site
    needs: publish-packages
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      id-token: write
      pages: write
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.page_url }}
    steps:
      - id: pages
        uses: actions/deploy-pages@v5
