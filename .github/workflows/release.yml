# A tag vVERSION builds all that can be installed, for x86-64 and Arm, and attaches it to a draft release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, parts: tar deb rpm image chart}
          - {runner: ubuntu-24.04-arm, parts: tar deb rpm image}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          # --version names the last commit that changed the program.
          fetch-depth: 0
      - name: Check the tag
        run: |
          grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml ||
            { echo "$GITHUB_REF_NAME is not the version of Cargo.toml: change one of them" && exit 1; }
      - uses: azure/setup-helm@v4
        if: contains(matrix.parts, 'chart')
      - run: sudo apt-get update && sudo apt-get install --yes rpm buildah redis-tools
      - run: rustup default 1.100 && rustup component add llvm-tools
      - run: packaging/optimized target/packaging/redynamo
      - run: packaging/build --binary target/packaging/redynamo --out dist ${{ matrix.parts }}
      - name: Try the package and the image
        working-directory: dist
        env:
          PASSWORD: opensesame
          CLUSTER_SECRET: swordfish
        run: |
          sudo apt-get install --yes ./redynamo_*.deb
          sudo systemctl start redynamo
          redynamo wait
          sudo apt-get remove --yes redynamo
          zcat redynamo-*-image-*.tar.gz | docker load
          docker compose up --wait
          docker compose exec -T node-3 redynamo wait
          docker compose down --volumes
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: dist

  release:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: built
      - name: Attach the files
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          for files in built/*; do cp -rT "$files" dist; done
          sort --unique --key 2 built/*/SHA256SUMS >dist/SHA256SUMS
          cd dist
          sha256sum --check SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md before an upgrade." ./*
