# shellcheck shell=bash
# The functions of the scripts that run the documented commands. They set `name` and `work`.
on() { tests/upstream/cluster.sh "$name" exec "$@"; }
get() { kubectl get "$1" -o "jsonpath={$2}"; }
tell() { echo "$1" >>"$work/commands"; }
fails() { ! "$@"; }
eventually() { for _ in $(seq 60); do "$@" && return; sleep 1; done; false; }
set_values() { helm upgrade skep "$CHART" -n kube-system --reset-then-reuse-values --wait --set "$1" >/dev/null; }

# load LABEL NODE [COMMAND…] tests/upstream/load.py TARGET…
load() {
    (tail -n+1 -f "$work/commands" || true) | on "${@:2}" | sed -u "s/^/$1: /" &
    loads+=($!)
}

# docs HEADING [NUMBER]: runs a code block of a section of the page `guide`.
docs() {
    local block
    block=$(awk -v heading="$1" -v number="${2:-1}" '
        /^```$/ { inside = 0 } inside { print } /^#+ / && !inside { section = $0 ~ "^#+ " heading }
        /^```sh$/ && section { inside = ++count == number }' "${guide:-docs/getting-started/existing-clusters.md}")
    echo "$(date +%T) == $*"
    eval "${block:?no such block}"
}
