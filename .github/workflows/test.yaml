name: test
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "0 3 * * *"
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: rust:1.100-bookworm
      # The tests load eBPF programs and run containers, whose overlay mounts need a volume.
      options: --privileged --init --cgroupns=host
      volumes: [/tmp, /var/lib/skep]
    steps:
      - uses: actions/checkout@v4
      - run: ./x test --lint ${{ github.event_name == 'schedule' && '--all' || '' }}
