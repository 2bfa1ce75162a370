# shellcheck shell=bash
# Runs the steps of test-env/test, in the foreground or beside it, and prints their summary.

logs=$(realpath -m "${CARGO_TARGET_DIR:-target}/test-logs")
# Start of the final report in nextest's output.
REPORT='^ *Summary \['
declare -A background_pids=()
# Has a file for each step that has passed on this commit. It is apart from the logs, so that it outlasts a run with a filter.
passed_steps=''
tested_commit=''

# Removes the logs of the last run.
start_logs() {
    rm -rf "$logs"
    mkdir -p "$logs"
    # The lab appends a line to this file for each retry (src/measure/machine.rs).
    export ONEMAC_RETRY_LOG=$logs/retries
    touch "$ONEMAC_RETRY_LOG" "$logs/summary" "$logs/steps" "$logs/failed"
}

# Prints the commit of the checkout. Fails if it has none, or if it has changes.
clean_commit() { [ -z "$(git --no-optional-locks status --porcelain 2>&1)" ] && git rev-parse HEAD; }

# remember_steps RUN RESUME: remembers the steps that pass in this kind of run. Unless RESUME is "yes", forgets the earlier ones.
remember_steps() {
    local directory
    directory=$(realpath -m "${CARGO_TARGET_DIR:-target}/passed-steps")
    if ! tested_commit=$(clean_commit); then
        [ "$2" = yes ] || return 0
        echo "$0: --resume needs a git checkout without changes. Commit them, or leave that option out." >&2
        exit 2
    fi

    [ "$2" = yes ] || rm -rf "$directory"
    passed_steps=$directory/$tested_commit-$1
    mkdir -p "$passed_steps"
}

# record NAME RESULT: adds a line to the summary, below the steps.
record() { printf '%-14s %s\n' "$1" "$2" >>"$logs/summary"; }

# step NAME COMMAND...: runs a command, unless it has passed in a run that this one resumes.
step() {
    local name=$1
    if [ -n "$passed_steps" ] && [ -e "$passed_steps/$name" ]; then
        record "$name" "ok           in an earlier run"
        return
    fi

    run_step "$@" || return
    [ -n "$passed_steps" ] && grep -q "^$name  *ok " "$logs/steps" || return 0

    # The checkout may have been edited during the run.
    if [ "$(clean_commit)" = "$tested_commit" ]; then touch "$passed_steps/$name"; fi
}

# run_step NAME COMMAND...: runs a command, and records its result and times. Exit status 77 means that it cannot run on this machine.
run_step() {
    local name=$1 start=$SECONDS status result tests user system TIMEFORMAT='%0U %0S'
    shift
    printf '\n== %s: %s\n' "$name" "$*"
    # Nextest repeats the output of failed tests after its summary line. That part is shown at the end of the run.
    { time ("$@" 2>&1); } 2>"$logs/$name.cpu" | tee "$logs/$name.log" | sed --unbuffered "/$REPORT/,\${/$REPORT/!d}"
    status=${PIPESTATUS[0]}
    case $status in
    0) result=ok ;;
    77) result=not-run status=0 ;;
    *) result=FAILED && echo "$name" >>"$logs/failed" ;;
    esac

    read -r user system <"$logs/$name.cpu"
    tests=$(sed -n "s/$REPORT.*\] */  /p" "$logs/$name.log")
    printf '%-14s %-8s %5d s %5d s%s\n' "$name" "$result" $((SECONDS - start)) $((user + system)) "$tests" >>"$logs/steps"
    return "$status"
}

# in_background JOB COMMAND...: runs a command that consists of steps, while others go on. Its output goes only to their logs.
in_background() {
    local job=$1
    shift
    if [ "${TEST_OVERLAP:-1}" = 0 ]; then
        "$@"
        return
    fi

    # Job control gives the job a process group, so that it can be stopped as a whole.
    trap stop_background EXIT
    set -m
    { "$@"; touch "$logs/$job.finished"; } </dev/null >/dev/null &
    set +m
    background_pids[$job]=$!
}

# on_idle_cpu COMMAND...: lets a background job use only the CPU time that the foreground leaves.
on_idle_cpu() {
    # With TEST_OVERLAP=0, the job runs in the main shell.
    [ "$BASHPID" = $$ ] || chrt --idle --pid 0 "$BASHPID"
    "$@"
}

# wait_for JOB...
wait_for() {
    local job
    for job; do
        [ -n "${background_pids[$job]-}" ] || continue
        [ -e "$logs/$job.finished" ] || printf '\n== Waiting for %s, whose output is in %s\n' "$job" "$logs"
        wait "${background_pids[$job]}"
        unset "background_pids[$job]"

        # A job that was killed has recorded nothing about its remaining steps.
        if ! rm "$logs/$job.finished" 2>/dev/null; then
            echo "The job ended before it had run all of its steps." >>"$logs/$job.log"
            echo "$job" >>"$logs/failed"
        fi
    done
}

stop_background() {
    local pid
    for pid in "${background_pids[@]}"; do kill -- "-$pid" 2>/dev/null; done
}

# test_times LOG...: prints the seconds, the binary and the name of each test in nextest's output.
test_times() {
    # Nextest repeats the failed tests after its summary line.
    sed --separate -n "/$REPORT/,\$!p" "$@" | sed -nE 's/^ +(PASS|LEAK|FAIL|TIMEOUT) \[ *([0-9.]+)s\].* ([^ ]+ [^ ]+)$/\2 \3/p'
}

# print_slowest TITLE STEP: prints the ten tests that took longest, if the step has run any. STEP-2 is a step's second half.
print_slowest() {
    [ -e "$logs/$2.log" ] || return 0
    test_times "$logs/$2"*.log | sort --numeric-sort --reverse |
        awk -v title="$1" 'NR == 1 { printf "\n== %s\n", title } NR <= 10 { printf "%6.0f s  %s\n", $1, $3 }'
}

# print_lab_time TITLE STEP: prints the sum of the labs' times, which depends little on how many ran at once.
print_lab_time() {
    [ -e "$logs/$2.log" ] || return 0
    test_times "$logs/$2"*.log | awk -v title="$1" -v lab="$LAB_BINARY" '
        $2 == lab { labs++; seconds += $1 }
        END { if (labs) printf "%s: %d min %d s (%d tests)\n", title, seconds / 60, seconds % 60, labs }'
}

# Returns 1 if a step has failed.
print_summary() {
    local name
    while read -r name; do
        printf '\n== Output of the failed step "%s" (full log: %s)\n' "$name" "$logs/$name.log"
        sed -n "/$REPORT/,\$p" "$logs/$name.log" | grep '' || tail -n 100 "$logs/$name.log"
    done <"$logs/failed"

    print_slowest "Slowest tests" tests
    print_slowest "Slowest tests on Debian's kernel" uml
    print_slowest "Slowest tests of IPVS" ipvs
    print_slowest "Slowest simulations (with the time that they waited for a CPU)" simulator

    printf '\n== Summary (%d min %d s)\n' $((SECONDS / 60)) $((SECONDS % 60))
    printf '%-14s %-8s %7s %7s\n' Step Result Elapsed CPU
    sort --key 5,5 --numeric-sort --reverse "$logs/steps"
    cat "$logs/summary"
    print_lab_time "Total time of the labs" tests
    print_lab_time "Total time of the labs on Debian's kernel" uml
    echo "Retries after packet loss or delay during a machine stall: $(wc -l <"$ONEMAC_RETRY_LOG")"
    sed 's/^/    /' "$ONEMAC_RETRY_LOG"

    if [ ! -s "$logs/failed" ]; then
        echo "All checks that ran have passed."
        return
    fi
    echo
    sed --separate -n "/$REPORT/,\$p" "$logs"/*.log | grep -E '^ +(FAIL|TIMEOUT|SIG[A-Z]+|ABORT)[A-Z +-]* \['
    [ ! -d "$logs/labs" ] || echo "The agents' logs, and recordings for 'onemac replay': $logs/labs"
    echo "FAILED: $(paste -sd ' ' "$logs/failed") (logs: $logs)"
    return 1
}
