#!/bin/sh
# Pushes a release's image to REGISTRY/skep, and its chart to REGISTRY/charts/skep-network.
# The chart gets that image as its default, also in DIR and its SHA256SUMS. Prints both digests.
#
# Usage: publish.sh [--plain-http] DIR REGISTRY
#   DIR is the output of `./x release`. REGISTRY is HOST[:PORT][/PATH].
#   Log in first, with `skopeo login` and `helm registry login`.
#
# Example: deploy/release/publish.sh --plain-http dist localhost:5000/test
set -eu

usage() { sed -n '2,/^set /s/^# \{0,1\}//p' "$0"; }
die() { printf 'publish.sh: %s\n' "$*" >&2; exit 1; }

plain_http=false tls_verify=true
case ${1:-} in
-h | --help) usage; exit ;;
--plain-http) plain_http=true tls_verify=false; shift ;;
esac
[ $# = 2 ] || { usage >&2; exit 2; }
registry=${2%/}
case $registry in
'' | *://* | *[!a-z0-9._:/-]*) die "the registry must be HOST[:PORT][/PATH] in lower case: '$2'" ;;
esac
for tool in skopeo helm; do command -v $tool >/dev/null || die "install $tool"; done

cd "$1"
sha256sum --check --strict --quiet SHA256SUMS >&2 || die "$1 is not an intact release: rebuild it"
version=$(sed -n 's/.*  skep-network-\(.*\)\.tgz$/\1/p' SHA256SUMS)
[ -n "$version" ] || die "$1 has no chart: build it with ./x release"
chart=skep-network-$version.tgz
image=$registry/skep:$version

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 1' HUP INT TERM

tar -xzf "$chart" -C "$work"
sed -i "/^image:/,/^[a-z]/s|^  repository: .*|  repository: $registry/skep|" \
    "$work/skep-network/values.yaml"
helm package "$work/skep-network" --destination "$work" >/dev/null
helm template "$work/$chart" --set server=https://192.0.2.1 | grep -qF "image: \"$image\"" ||
    die "the chart does not use $image: check image.repository in its values.yaml"

# The image goes first, so that no published chart lacks its image.
skopeo copy --all --dest-tls-verify=$tls_verify --digestfile "$work/digest" \
    "oci-archive:skep-$version.oci.tar" "docker://$image" >&2
helm push --plain-http=$plain_http "$work/$chart" "oci://$registry/charts" >&2
skopeo inspect --raw --tls-verify=$tls_verify "docker://$registry/charts/skep-network:$version" \
    >"$work/manifest"

cp "$work/$chart" "$chart"
sed -i "s|.*  $chart\$|$(sha256sum "$chart")|" SHA256SUMS
echo "image-digest=$(cat "$work/digest")"
echo "chart-digest=sha256:$(sha256sum <"$work/manifest" | cut -d ' ' -f 1)"
