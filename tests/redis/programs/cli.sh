#!/usr/bin/env bash
# Uses redis-cli at two sites. Usage: cli.sh PHASE PORT PORT
set -euo pipefail
phase=$1 east=$2 west=$3

# Usage: expect OUTPUT PORT ARGUMENT...
expect() {
    local output
    output=$(redis-cli -p "${@:2}" | tr '\n' ' ')
    [ "$output" = "$1 " ] || { echo "redis-cli -p ${*:2} printed '$output' instead of '$1'"; exit 1; }
}

case $phase in
before)
    expect OK "$east" set greeting hello
    expect 1 "$west" hset user:1 city London
    printf 'SET bulk:%s x\r\n' $(seq 500) | redis-cli -p "$east" --pipe | grep -q 'errors: 0, replies: 500'
    ;;
during)
    expect hello "$west" get greeting
    expect 1 "$east" --user local --pass any --no-auth-warning incr visits
    expect 1 "$west" --user local --pass any --no-auth-warning incr visits
    expect 1 "$east" hset user:1 name Ada
    expect 1 "$west" hdel user:1 city
    ;;
after)
    for port in "$east" "$west"; do
        expect 2 "$port" get visits
        expect 'name Ada' "$port" -3 hgetall user:1
        [ "$(redis-cli -p "$port" --scan --pattern 'bulk:*' | wc -l)" = 500 ]
    done
    ;;
esac
echo "$phase passed"
