version: 2
updates:
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: weekly
    groups:
      actions:
        patterns: ["*"]

  # The fuzzer uses the main lock file, so both workspaces need the same versions.
  - package-ecosystem: cargo
    directories: [/, /tests/fuzz]
    schedule:
      interval: weekly
    groups:
      crates:
        update-types: [minor, patch]
    # Cargo.toml says why each is held back.
    ignore:
      - dependency-name: aya-log
      - dependency-name: hyper-util
      - dependency-name: jiff
        versions: [">=0.3"]
      - dependency-name: netlink-packet-core
        versions: [">=0.10"]

  # An update here also needs `./x ebpf`, to rebuild the committed objects.
  - package-ecosystem: cargo
    directory: /ebpf
    schedule:
      interval: monthly
    groups:
      ebpf:
        patterns: ["*"]
    # Newer versions need a newer compiler than Debian has for the BPF target.
    ignore:
      - dependency-name: aya-*
