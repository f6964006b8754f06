function __skep_complete
    set -l words (commandline -opc)
    set -l word (commandline -ct)
    set -l found (skep __complete $words[2..] "$word" 2>/dev/null)
    if test "$found[-1]" = :0
        __fish_complete_path "$word"
    else
        string match -rv '^:' -- $found
    end
end
complete -c skep -f -a '(__skep_complete)'
