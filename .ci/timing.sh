# Measures and prints times. A measurement is a line with an exit code, and the elapsed, user and system time in milliseconds.

# Usage: measure FILE COMMAND... Runs the command with `set -e`, and writes its measurement to the file.
# Bash ignores `set -e` below a command whose status is tested, so no caller may test the status of this function.
# The outer subshell keeps the caller's other children out of the CPU time.
measure() (
    set +e
    TIMEFORMAT='%3R %3U %3S'
    { time { (set -e; "${@:2}") 2>&3 3>&-; }; } 3>&2 2>"$1"
    local code=$? times
    times=$(tail -n 1 "$1" | tr -d .,)
    echo "$code $times" >"$1"
)

# Usage: has_succeeded FILE. Checks that the file has measurements, and that all of them have the exit code 0.
has_succeeded() { [ -s "$1" ] && ! grep -qv '^0 ' "$1"; }

# Usage: format_row NAME OUTCOME. Adds up the measurements on standard input.
format_row() {
    awk -v name="$1" -v outcome="$2" '
        function clock(ms) { return sprintf("%5d:%02d", ms / 60000, ms / 1000 % 60) }
        { elapsed += $2; cpu += $3 + $4 }
        END { printf "%-18s %-8s %s %s\n", name, outcome, clock(elapsed), clock(cpu) }'
}

# Prints the CPU time of all processes since the machine started, or nothing if the system does not report it.
machine_cpu_ms() {
    if [ -r /proc/stat ]; then
        awk -v hz="$(getconf CLK_TCK)" '$1 == "cpu" { printf "%.0f", ($2 + $3 + $4 + $7 + $8) * 1000 / hz }' /proc/stat
    fi
}

# Usage: print_summary FILE_OF_ROWS OUTCOME MACHINE_CPU_MS_AT_START
print_summary() {
    printf '\n%-18s %-8s %8s %8s\n' step outcome elapsed CPU
    cat "$1"
    # In a pipeline, `times` would report on a new subshell.
    times >"$1.total"
    tr ms., ' ' <"$1.total" |
        awk -v elapsed="${SECONDS}000" '{ cpu += ($1 + $4) * 60000 + ($2 + $5) * 1000 + $3 + $6 } END { print 0, elapsed, cpu }' |
        format_row total "$2"
    # Containers and orphaned processes count only here.
    if [ -n "$3" ]; then format_row 'whole machine' '' <<<"0 ${SECONDS}000 $(($(machine_cpu_ms) - $3))"; fi
}
