    # Asks the cluster for keys and members. The generated part completes all other words.
    local found
    if found=$(${~words[1]} __complete zsh "${words[1,CURRENT-1]} $QIPREFIX$PREFIX" 2>/dev/null); then
        local -a candidates=(${(f)found})
        compadd -S '' -- ${(M)candidates:#*/}
        compadd -- ${candidates:#*/}
        return 0
    fi
