# shellcheck shell=bash
# Steps and background jobs for .ci/run. Each command has a process group of its own, so that whatever it leaves behind is
# ended with it.

began=$SECONDS
declare -A groups=()

step() {
    printf '\n==== %s (at %d s)\n' "$1" $((SECONDS - began))
}

# Runs a command and shows its output as it comes.
run() {
    set -m
    "$@" </dev/null &
    groups[foreground]=$!
    set +m
    wait_for foreground
}

# Most tests wait for timers, so other work runs beside them and takes the time that they leave.
start() { # name command...
    mkdir -p target/logs
    rm -f "target/logs/$1.code"
    set -m
    keep_code "target/logs/$1.code" "${@:2}" </dev/null >"target/logs/$1.log" 2>&1 &
    groups[$1]=$!
    set +m
}

# Bash forgets how a job ended once its process id is used again, which happens in a long run.
keep_code() { # file command...
    set +e
    (
        set -e
        "${@:2}"
    )
    echo $? >"$1"
}

# Waits for a job of `start`, and shows its output.
join() { # name
    step "$1"
    wait_for "$1" 2>/dev/null || true
    cat "target/logs/$1.log"
    return "$(cat "target/logs/$1.code" || echo 1)"
}

wait_until_at_most() { # count names...
    while [ "$(count_running "${@:2}")" -gt "$1" ]; do sleep 1; done
}

count_running() { # names...
    local name count=0
    for name in "$@"; do
        if is_running "$name"; then count=$((count + 1)); fi
    done
    echo "$count"
}

is_running() { # name
    [ -v "groups[$1]" ] && [ ! -s "target/logs/$1.code" ] && kill -0 "${groups[$1]}" 2>/dev/null
}

wait_for() { # name
    local code=0 group=${groups[$1]}
    wait "$group" || code=$?
    # A process that has the job's id by now is another one, and so is its group.
    kill -0 "$group" 2>/dev/null || kill -KILL -- "-$group" 2>/dev/null || true
    unset "groups[$1]"
    return "$code"
}

finish() {
    local code=$? group
    kill "$watchdog" 2>/dev/null || true
    for group in "${groups[@]}"; do kill -TERM -- "-$group" 2>/dev/null || true; done
    if [ ${#groups[@]} != 0 ]; then sleep 1; fi
    for group in "${groups[@]}"; do kill -KILL -- "-$group" 2>/dev/null || true; done
    if [ "$code" = 0 ]; then step "all is well"; else step "FAILED with code $code"; fi
}

# Ends a run that hangs. It waits in `read`, which needs no process that could stay behind.
limit_to() { # minutes
    (
        read -rt $(($1 * 60)) <> <(:) || true
        echo "not done after $1 minutes"
        kill -TERM $$
    ) &
    watchdog=$!
    trap finish EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM HUP
}
