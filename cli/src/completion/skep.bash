_skep() {
    local line=${COMP_LINE:0:COMP_POINT} words found
    # COMP_WORDS is also split at = and :.
    read -ra words <<<"$line"
    [[ $line == *[[:space:]] ]] && words+=("")
    mapfile -t found < <("${words[0]/#\~/$HOME}" __complete "${words[@]:1}" 2>/dev/null)
    ((${#found[@]})) || return
    case ${found[-1]} in
    :0) compopt -o default ;;
    :6) compopt -o nospace ;;
    esac
    unset 'found[-1]'
    found=("${found[@]%%$'\t'*}")
    COMPREPLY=("${found[@]#"${words[-1]%"$2"}"}")
}
complete -F _skep skep
