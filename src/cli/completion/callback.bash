
# Asks the cluster for keys and members, and leaves all other words to the function above.
_metastore_with_cluster() {
    local found
    if ! found=$("${1/#\~/$HOME}" __complete bash "${COMP_LINE:0:COMP_POINT}" "$2" 2>/dev/null); then
        _metastore "$@"
        return
    fi
    COMPREPLY=()
    compopt +o default +o bashdefault 2>/dev/null
    if [[ $found == */ ]]; then compopt -o nospace 2>/dev/null; fi
    if [[ -n $found ]]; then mapfile -t COMPREPLY <<<"$found"; fi
}
complete -F _metastore_with_cluster -o bashdefault -o default metastore
