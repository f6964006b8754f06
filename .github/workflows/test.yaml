name: test
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "0 3 * * *"
permissions:
  contents: read
env:
  # Overrides rust-toolchain.toml.
  RUSTUP_TOOLCHAIN: 1.100.1
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: rust:1.100.1-bookworm
      # The tests load eBPF programs and run containers, whose overlay mounts need a volume.
      options: --privileged --init --cgroupns=host
      volumes:
        - /tmp
        - /var/lib/skep
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    steps:
      # `./x` needs 15 GiB, and a hosted runner guarantees only 14 GB.
      - name: Delete the runner's unused SDKs
        run: find /unused -mindepth 2 -delete
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and the linters list its files as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - id: cache
        uses: actions/cache@55cc8345863c7cc4c66a329aec7e433d2d1c52a9 # v6.1.0
        with:
          path: |
            /usr/local/cargo/registry
            /var/cache/skep/rocksdb-*
            /var/cache/skep/target
            /var/cache/skep/tools
          key: test-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.*', 'ebpf/Cargo.*', 'x', 'xtask/src/rocksdb.mk', 'xtask/src/tools.rs') }}
          restore-keys: test-${{ env.RUSTUP_TOOLCHAIN }}-
      - run: ./x test --lint ${{ github.event_name == 'schedule' && '--all' || '' }}
      # A new checkout compiles Skep's own crates again in any case.
      - name: Keep only dependencies for the cache
        if: steps.cache.outputs.cache-hit != 'true'
        run: |
          cargo clean --workspace --target-dir /var/cache/skep/target
          rm -rf /var/cache/skep/target/tmp

  # `./x lint` skips this check without micromamba, which the container above lacks.
  workflows:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Install actionlint and ShellCheck
        run: |
          "$CONDA/bin/conda" create --quiet --yes --prefix "$RUNNER_TEMP/lint" \
            --override-channels --channel conda-forge actionlint==1.7.12 shellcheck==0.11.0
          echo "$RUNNER_TEMP/lint/bin" >>"$GITHUB_PATH"
      - run: actionlint
      - run: shellcheck deploy/release/*.sh
