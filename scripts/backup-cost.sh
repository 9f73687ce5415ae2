#!/usr/bin/env bash
# Measures what a continuous back-up costs in puts, and the time of a restore.
# Prints one line for each run of PUTS=n puts, and the ratios over ROUNDS=n rounds. A round has the runs
# without, with, with and without, because the speed of a machine drifts. Needs jq.
#
# With OLDER, a program of protocol 9, it measures the stamps of revisions instead. They cannot be turned
# off, so a fourth member holds the cluster at its protocol. That member is killed before the load.
set -euo pipefail

if [ $# -lt 1 ]; then
    echo "usage: backup-cost.sh PROGRAM [OLDER]" >&2
    exit 2
fi
program=$1
older=${2:-}
rounds=${ROUNDS:-4}
work=$(mktemp -d)
members=()

stop() {
    if [ ${#members[@]} -gt 0 ]; then kill -9 "${members[@]}"; fi
    wait 2>/dev/null || true
    members=()
}
trap 'stop; rm -rf "$work"' EXIT

# Starts three members with the options that follow, and a fourth with the program $1 unless it is empty.
start() {
    local fourth=$1 cluster=http://127.0.0.1:28101,http://127.0.0.1:28102,http://127.0.0.1:28103
    shift
    rm -rf "${work:?}"/*
    if [ -n "$fourth" ]; then cluster+=,http://127.0.0.1:28104; fi
    for id in 1 2 3 ${fourth:+4}; do
        "$([ "$id" = 4 ] && echo "$fourth" || echo "$program")" --id "$id" --port "2820$id" \
            --cluster "$cluster" --data-dir "$work/data" "$@" 2>"$work/$id.log" &
        members+=($!)
    done
    for _ in $(seq 300); do
        if "$program" health >/dev/null 2>&1; then break; fi
        sleep 0.1
    done
    "$program" leader 1 >/dev/null
    "$program" put first write >/dev/null
    if [ -n "$fourth" ]; then
        "$program" get first --endpoints 127.0.0.1:28204 >/dev/null
        kill -9 "${members[3]}"
        wait "${members[3]}" 2>/dev/null || true
        unset 'members[3]'
    fi
}

# Returns the processor time of the members so far, in clock ticks.
ticks() {
    for member in "${members[@]}"; do cat "/proc/$member/stat"; done | awk '{sum += $14 + $15} END {print sum}'
}

# Takes the name of a run, and the arguments of `start`.
measure() {
    start "${@:2}"
    local before result
    before=$(ticks)
    result=$("$program" bench put --clients 256 --total "${PUTS:-100000}" -o json)
    echo "$1: $(($(ticks) - before)) ticks, $result" | tee -a "$work/.runs"
    stop
}

# Prints the geometric mean of the rounds' ratios, with twice its standard error. Takes a name, and a
# filter of jq for a figure of a run.
summarize() {
    sed -E 's/^[^:]*: ([0-9]+) ticks, \{/{"ticks":\1,/' "$work/.runs" | jq "$2" | paste - - - - | awk -v name="$1" '
        {ratio = log($2 * $3 / ($1 * $4)) / 2; sum += ratio; squares += ratio ^ 2}
        END {
            error = NR > 1 ? sqrt((squares - sum ^ 2 / NR) / (NR - 1) / NR) : 0
            printf "%s, with to without: %.3f +- %.3f\n", name, exp(sum / NR), 2 * error
        }'
}

export METASTORE_ENDPOINTS=127.0.0.1:28201,127.0.0.1:28202,127.0.0.1:28203
archive=(--backup-url "file://$work/archive")
for _ in $(seq "$rounds"); do
    for kind in without with with without; do
        if [ -n "$older" ]; then
            measure "$kind stamps" "$([ $kind = with ] && echo "$program" || echo "$older")"
        elif [ $kind = with ]; then
            measure "with a back-up" "" "${archive[@]}"
        else
            measure "without a back-up" ""
        fi
    done
done
summarize "puts a second" .per_second
# The load generator does the same work in each run, so its time measures the speed of the machine.
summarize "processor time of the members, in units of the load generator's" ".ticks / .client_cpu_seconds"
if [ -n "$older" ]; then exit; fi

start "" "${archive[@]}"
"$program" bench fill --key-space 100000 --value-size 4KiB >/dev/null
# A leader that is stopped uploads the rest.
kill "${members[@]}"
wait
members=()
"$program" backup list "${archive[@]}"
time "$program" backup restore "${archive[@]}" --data-dir "$work/restored"
time "$program" backup verify "${archive[@]}" --temp-dir "$work"
