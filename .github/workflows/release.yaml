# See docs/development/releasing.md. No job restores a cache, so no other run can affect a release.
name: release
on:
  push:
    tags: ["v*"]
permissions: {}
env:
  # Overrides rust-toolchain.toml.
  RUSTUP_TOOLCHAIN: 1.100.1
  REGISTRY: ${{ vars.REGISTRY }}
defaults:
  run:
    shell: bash
jobs:
  settings:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    steps:
      - name: Check the registry's name
        run: |
          [[ $REGISTRY =~ ^[a-z0-9.-]+(:[0-9]+)?(/[a-z0-9._-]+)*$ ]] && exit
          echo "::error::Set the repository variable REGISTRY to HOST/PATH, in lower case."
          exit 1
      - name: Check the tag
        run: |
          [[ $GITHUB_REF_NAME =~ ^v[0-9]+\.[0-9]+\.[0-9]+(-[0-9A-Za-z.-]+)?$ ]] && exit
          echo "::error::The tag must be like v1.2.3 or v1.2.3-rc.1. An image's tag cannot have a +."
          exit 1
      - &check-unreleased
        name: Check that the release does not exist
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          tags=$(gh release list --repo "$GITHUB_REPOSITORY" --limit 1000 --json tagName --jq '.[].tagName')
          grep -qxF "$GITHUB_REF_NAME" <<<"$tags" || exit 0
          echo "::error::The release $GITHUB_REF_NAME exists. Push the tag of a new version."
          exit 1

  plugin:
    needs: settings
    strategy:
      matrix:
        include:
          - {platform: darwin-arm64, runner: macos-26, protoc: brew install protobuf}
          - {platform: darwin-amd64, runner: macos-26-intel, protoc: brew install protobuf}
          - {platform: windows-amd64, runner: windows-2025, protoc: choco install protoc, extension: .exe}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    permissions:
      contents: read
    steps:
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: ${{ matrix.protoc }}
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --no-self-update
      - run: cargo build --locked --profile=plugin --package=skep-net
      - run: target/plugin/kubectl-skep --version
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: plugin-${{ matrix.platform }}
          path: target/plugin/kubectl-skep${{ matrix.extension }}
          if-no-files-found: error

  build:
    needs: plugin
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.100.1-bookworm
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    permissions:
      contents: read
    steps:
      # `./x` needs 15 GiB, and a hosted runner guarantees only 14 GB.
      - name: Delete the runner's unused SDKs
        run: find /unused -mindepth 2 -delete
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          pattern: plugin-*
          # Git ignores this directory, so the checkout stays clean.
          path: target
      - run: >-
          ./x release --tag "$GITHUB_REF_NAME"
          --url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
          --plugin darwin/arm64=target/plugin-darwin-arm64/kubectl-skep
          --plugin darwin/amd64=target/plugin-darwin-amd64/kubectl-skep
          --plugin windows/amd64=target/plugin-windows-amd64/kubectl-skep.exe
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: built
          path: dist
          if-no-files-found: error

  push:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
    outputs:
      image-digest: ${{ steps.push.outputs.image-digest }}
      chart-digest: ${{ steps.push.outputs.chart-digest }}
    steps:
      # Rerunning only this job would otherwise replace the image and the chart of a release.
      - *check-unreleased
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          name: built
          path: dist
      - name: Log in to the registry
        env:
          USERNAME: ${{ vars.REGISTRY_USERNAME || github.actor }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: |
          skopeo login --username "$USERNAME" --password-stdin "${REGISTRY%%/*}" <<<"$PASSWORD"
          helm registry login --username "$USERNAME" --password-stdin "${REGISTRY%%/*}" <<<"$PASSWORD"
      - id: push
        run: deploy/release/publish.sh dist "$REGISTRY" >>"$GITHUB_OUTPUT"
      # The chart and SHA256SUMS have changed.
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: pushed
          path: dist
          if-no-files-found: error

  release:
    needs: push
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      attestations: write
      contents: write
      id-token: write
    steps:
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          name: pushed
          path: dist
      - id: files
        uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-path: dist/*
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-name: ${{ env.REGISTRY }}/skep
          subject-digest: ${{ needs.push.outputs.image-digest }}
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-name: ${{ env.REGISTRY }}/charts/skep-network
          subject-digest: ${{ needs.push.outputs.chart-digest }}
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          BUNDLE: ${{ steps.files.outputs.bundle-path }}
        run: |
          # With this file, install.sh can verify provenance without a GitHub login.
          cp "$BUNDLE" dist/provenance.sigstore.json
          gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag \
            --title "Skep ${GITHUB_REF_NAME#v}" --notes-file dist/NOTES.md \
            --prerelease=${{ contains(github.ref_name, '-') }}
