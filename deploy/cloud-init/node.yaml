#cloud-config
# A node, e.g. in an autoscaling group. Replace the URL and hash as in server.yaml, and the last line with the output of
# `skep token create --ttl 24h --print-install-command` on a server, plus --yes.
# Pods that can reach the metadata service can read this file and its token, so use a short TTL.
package_update: true
packages: [containerd, runc, curl, ca-certificates]
runcmd:
  - |
    set -e
    curl --fail --location --retry 5 --output /var/tmp/skep.deb https://packages.example/skep.deb
    echo 'HASH  /var/tmp/skep.deb' | sha256sum --check
    apt-get install --yes /var/tmp/skep.deb
    skep install node --server https://192.0.2.10:6443 --token TOKEN --ca-cert-hash sha256:HEX --set node.routing=vxlan --yes
