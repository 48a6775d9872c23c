#!/usr/bin/env bash
# Sends requests to a Service until stdin is closed. This script runs in a pod, where Mangrove's image provides bash.
#
# Usage: load.sh HOST PREFIX WORKER...
#
# A worker is METHOD:QUERY:CONNECTION, such as PUT:w=quorum:keep-alive or GET:r=1:close. A PUT writes a new key under
# PREFIX, and a GET reads the key PREFIX. Each request prints "ok WORKER KEY" or "failed WORKER KEY REASON". No request
# is retried.
export LC_ALL=C
trap '' PIPE

# Sends one request on file descriptor 3. Sets `reason` if it fails, and `is_open` if the connection can be used again.
send_request() {
    local method=$1 target=$2 connection=$3 status line length=0 body=''
    reason='no connection'
    if [ -z "$is_open" ]; then { exec 3<>"/dev/tcp/$address/7710"; } 2>/dev/null || return; fi
    reason='no response' is_open=''
    printf '%s %s HTTP/1.1\r\nHost: %s\r\nConnection: %s\r\nContent-Length: 0\r\n\r\n' \
        "$method" "$target" "$host" "$connection" >&3 2>/dev/null || return
    read -r -t 20 -u 3 _ status _ 2>/dev/null || return
    while read -r -t 20 -u 3 line && line=${line%$'\r'} && [ -n "$line" ]; do
        case ${line,,} in
        content-length:*) length=${line##* } ;;
        'connection: close') connection=close ;;
        esac
    done
    if [ "$length" -gt 0 ]; then read -r -t 20 -N "$length" -u 3 body || return; fi
    if [ "$connection" = keep-alive ]; then is_open=yes; fi
    reason="$status $body"
    [[ $status == 2* ]]
}

run_worker() {
    local worker=$1 index=$2 method query connection key=$prefix number reason is_open=''
    IFS=: read -r method query connection <<<"$worker"
    # Nothing is written to this pipe, so a read from it waits without starting a process.
    exec 4<> <(:)
    for ((number = 0; ; number++)); do
        if [ "$method" = PUT ]; then key=$prefix/$index/$number; fi
        if send_request "$method" "/v1/kv/$key?$query" "$connection"; then
            echo "ok $worker $key"
        else
            echo "failed $worker $key $reason"
        fi
        read -r -t 0.03 -u 4
    done
}

host=$1 prefix=$2
read -r address _ < <(getent hosts "$host") || { echo "failed - - $host does not resolve"; exit 1; }
pids=()
for worker in "${@:3}"; do
    run_worker "$worker" "${#pids[@]}" &
    pids+=($!)
done
read -r
kill "${pids[@]}"
