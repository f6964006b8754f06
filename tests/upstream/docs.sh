# shellcheck shell=bash
# docs HEADING [NUMBER]: runs a code block of a section.
docs() {
    local block
    block=$(awk -v heading="$1" -v number="${2:-1}" '
        /^```$/ { inside = 0 } inside { print } /^#+ / && !inside { section = $0 ~ "^#+ " heading }
        /^```sh$/ && section { inside = ++count == number }' docs/existing-clusters.md)
    echo "$(date +%T) == $*"
    eval "${block:?no such block}"
}
