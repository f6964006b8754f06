#cloud-config
# The first machine of a cluster, from an image of Debian 13 or of another system with kernel 6.6 or newer.
# Replace the URL by that of your package (./x package), and the hash by its line in SHA256SUMS.
package_update: true
packages: [containerd, runc, curl, ca-certificates]
write_files:
  - path: /etc/skep/config.yaml
    permissions: "0600"
    content: |
      server:
        backup-to: /var/backups/skep
      node:
        # A cloud's network drops packets with the addresses of pods, so they go through a tunnel.
        routing: vxlan
runcmd:
  - |
    set -e
    curl --fail --location --retry 5 --output /var/tmp/skep.deb https://packages.example/skep.deb
    echo 'HASH  /var/tmp/skep.deb' | sha256sum --check
    apt-get install --yes /var/tmp/skep.deb
    skep install server --yes
