#cloud-config
# A node, for example of a group that grows and shrinks. Replace URL and hash as in server.yaml, and the last line by what
# `skep token create --ttl 24h --print-install-command` prints on a server, with --yes.
# Pods that reach the cloud's metadata can read this file, and so the token: give it a short life.
package_update: true
packages: [containerd, runc, curl, ca-certificates]
runcmd:
  - |
    set -e
    curl --fail --location --retry 5 --output /var/tmp/skep.deb https://packages.example/skep.deb
    echo 'HASH  /var/tmp/skep.deb' | sha256sum --check
    apt-get install --yes /var/tmp/skep.deb
    skep install node --server https://192.0.2.10:6443 --token TOKEN --ca-cert-hash sha256:HEX --set node.routing=vxlan --yes
