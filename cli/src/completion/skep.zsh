#compdef skep
_skep() {
    local -a found suffix
    found=("${(@f)$(${~words[1]} __complete "${(@)words[2,CURRENT]}" 2>/dev/null)}")
    case $found[-1] in
    :0) compset -P '--*='; _files; return ;;
    :6) suffix=(-S '') ;;
    esac
    found=("${(@)found[1,-2]//:/\\:}")
    found=("${(@)found/$'\t'/:}")
    _describe skep found "${suffix[@]}"
}
if [[ $funcstack[1] == _skep ]]; then _skep "$@"; else compdef _skep skep; fi
