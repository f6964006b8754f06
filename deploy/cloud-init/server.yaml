#cloud-config
# The first server of a cluster, on Debian 13 or another system with kernel 6.1 or newer.
# Set the URL of your package (./x package), and its hash from SHA256SUMS.
package_update: true
packages: [containerd, runc, curl, ca-certificates]
write_files:
  - path: /etc/skep/config.yaml
    permissions: "0600"
    content: |
      server:
        backup-to: /var/backups/skep
      node:
        # Cloud networks drop packets with pod addresses, so use a tunnel.
        routing: vxlan
runcmd:
  - |
    set -e
    curl --fail --location --retry 5 --output /var/tmp/skep.deb https://packages.example/skep.deb
    echo 'HASH  /var/tmp/skep.deb' | sha256sum --check
    apt-get install --yes /var/tmp/skep.deb
    skep install server --yes
