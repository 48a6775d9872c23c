#!/usr/bin/env bash
# Compares the Redis port of one node with Redis and with the node's own HTTP port. See README.md in this directory.
#
# Usage: benches/redis.sh MANGROVE_BINARY [ROUNDS [REQUESTS]]. It needs Linux, redis-server, redis-benchmark and wrk.
set -euo pipefail
mangrove=$1 rounds=${2:-3} requests=${3:-100000}
port=${BASE_PORT:-17710} connections=50 keys=100000 value_bytes=64
directory=$(mktemp -d)
server=''
trap 'if [ -n "$server" ]; then kill "$server"; wait; fi; rm -rf "$directory"' EXIT

# wrk sends the same keys and values as redis-benchmark.
cat >"$directory/requests.lua" <<END
function init(arguments) method = arguments[1]; body = method == "PUT" and string.rep("x", $value_bytes) or nil end
function request() return wrk.format(method, string.format("/v1/kv/key:%012d", math.random(0, $keys - 1)), nil, body) end
END

# Usage: benchmark ARGUMENT... Prints the requests per second.
benchmark() {
    redis-benchmark -p "$((port + 2))" -c "$connections" -r "$keys" -d "$value_bytes" --csv "$@" | awk -F'"' 'END { print $4 }'
}

# Prints the CPU seconds of the server with its children, and those of its storage threads.
server_cpu() {
    # A thread may exit before its file is read.
    { cat "/proc/$server/stat" "/proc/$server"/task/*/stat 2>/dev/null || true; } | awk -v hz="$(getconf CLK_TCK)" '
        NR == 1 { total = $14 + $15 + $16 + $17 }
        $2 ~ /writes|flusher|sync|merge|reclaim|sled-io|fjall/ { storage += $14 + $15 }
        END { print total / hz, storage / hz }'
}

# Usage: measure_command NAME LABEL TEST [PIPELINE]. Prints the rate, and the microseconds of CPU time per request.
measure_command() {
    local TIMEFORMAT='%U %S' before pipeline=${4:-1}
    local count=$((requests * pipeline))
    before=$(server_cpu)
    { time benchmark -t "$3" -P "$pipeline" -n "$count" >"$directory/rate" 2>&3; } 3>&2 2>"$directory/time"
    printf '%s\t%s\t%s\n' "$1" "$2" "$(cat "$directory/rate")"
    echo "$(cat "$directory/time") $before $(server_cpu)" |
        awk -v label="$1\t$2" -v requests="$count" '
            function report(part, seconds) { printf "%s, CPU of %s\t%f\n", label, part, seconds * 1e6 / requests }
            { report("client", $1 + $2); report("server", $5 - $3); report("storage threads", $6 - $4) }'
}

# Usage: measure NAME COMMAND... Starts a server, stores nearly all keys, and prints one line per measurement.
measure() {
    mkdir "$directory/data"
    "${@:2}" >"$directory/log" 2>&1 &
    server=$!
    until [ "$(redis-cli -p "$((port + 2))" set ready 1 2>/dev/null)" = OK ]; do
        kill -0 "$server" || { server=''; cat "$directory/log" >&2; exit 1; }
        sleep 0.1
    done
    benchmark -t set -P 100 -n "$((3 * keys))" >/dev/null
    measure_command "$1" SET set
    measure_command "$1" GET get
    measure_command "$1" 'SET -P 16' set 16
    measure_command "$1" 'GET -P 16' get 16
    measure_command "$1" PING ping_mbulk
    if [ "$2" != redis-server ]; then
        for method in PUT GET; do
            rate=$(wrk -t 1 -c "$connections" -d 3s -s "$directory/requests.lua" "http://127.0.0.1:$port" -- "$method" | awk '/^Requests/ { print $2 }')
            printf '%s\tHTTP %s\t%s\n' "$1" "$method" "$rate"
        done
    fi
    kill "$server"
    wait "$server"
    server=''
    rm -rf "$directory/data"
}

redis=(redis-server --bind 127.0.0.1 --port "$((port + 2))" --dir "$directory/data" --save '' --appendonly yes --appendfsync)
node=(serve --data-dir "$directory/data" --http "127.0.0.1:$port" --gossip "127.0.0.1:$((port + 1))" --redis "127.0.0.1:$((port + 2))")
redis-server --version
for _ in $(seq "$rounds"); do
    measure 'Redis, everysec' "${redis[@]}" everysec
    for engine in sled fjall; do measure "$engine, interval" "$mangrove" "${node[@]}" --engine "$engine" --durability interval; done
    measure 'Redis, always' "${redis[@]}" always
    for engine in sled fjall; do
        measure "$engine, durable" "$mangrove" "${node[@]}" --engine "$engine"
        if [ -n "${BASELINE:-}" ]; then measure "$engine, baseline" "$BASELINE" "${node[@]}" --engine "$engine"; fi
    done
done >"$directory/results"
if [ -n "${SAMPLES:-}" ]; then cat "$directory/results"; exit; fi
echo "medians of $rounds rounds, in requests per second and in microseconds of CPU time per request:"
sort -t $'\t' -k1,2 -k3,3n "$directory/results" |
    awk -F'\t' -v rounds="$rounds" '(NR - 1) % rounds == int(rounds / 2) { printf "%-16s %-34s %9.1f\n", $1, $2, $3 }'
