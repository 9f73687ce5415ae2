
# Asks the cluster for keys and members.
function __metastore_ask_cluster
    set -l program (commandline -opc)[1]
    set -g __metastore_found ($program __complete fish (commandline -cp | string collect) 2>/dev/null)
end
complete -c metastore -f -n __metastore_ask_cluster -a '$__metastore_found'
