#!/usr/bin/env bash
# redynamo beside redis-server (AOF, everysec): the same load on both in turn, several rounds, and the ratios of
# throughput, latency percentiles and server CPU per operation.
#
#   benches/compare.sh [--nodes 3 [--cluster]] [--metrics | --kvrocks | --peer valkey-server] [--short] [--rounds 5]
#                      [--requests 1500000] [--keys 1000000] [--churn 1000000] [--memory MB] [--threads "1 2 4"]
#                      [--tests "set get incr mset"] [--pipelines "1 16"] [--bytes 100] [-- directives]
#
# Every key is set first, and runs are long enough for flushes and merges to count.
#
# --apps ...    what applications send, in place of single commands: see benches/apps.py, which gets the further arguments.
# --nodes 3     three nodes (N=3 R=2 W=2) beside a primary with two replicas, where each SET is followed by WAIT 1; CPU is
#               that of all processes. Tests are set, get (benches/load.rs) and bullmq. Commands go to the plain port
#               of any node, which forwards two of three; with --cluster each key goes to its coordinator.
# --short       begins empty, with 300,000 requests a run and no churn. It flatters a store on disk.
# --memory      limits both servers to so many MB, and takes keys of ten times that size. For --kvrocks.
# --threads     repeats the comparison with each of these values of io-threads.
# --peer        another program in the place of redis-server.
# --metrics     the other server is redynamo built to count nothing: the ratio of CPU per operation is what metrics cost.
# --kvrocks     it is that, which keeps its data on disk as well; it must be on the PATH.
#
# Tests are those of redis-benchmark (set, get, incr, mset, hset, sadd, zadd, lpush, lpop, rpush, rpop, spop, ...), and hget,
# sismember, zscore, xadd and locks (benches/locks.py: SET NX PX, then the script that lets the lock go; at pipeline 1 always).
# Real work is measured after --churn rounds of it: logins (hashes that are written, read, deleted and expire), limiter (a
# sliding window of 100 calls for each of 100 users), and bullmq (jobs a second, benches/steps.mjs; at pipeline 1 only).
#
# Needs redis-server and redis-benchmark (Debian: redis-server, redis-tools). Builds what it runs, unless REDYNAMO and
# REDYNAMO_LOAD name those programs. Machines are noisy: read the medians, and the ratios before the absolute figures.
set -euo pipefail
cd "$(dirname "$0")/.."

rounds=5 churn= memory= threads= given=("$@") requests= keys=1000000 clients=50 bytes=100 tests= pipelines="1 16"
nodes=1 long=1 standalone=1 other=redis peer=redis-server directives=()
while [ $# -gt 0 ]; do
    case "$1" in
        --apps) exec benches/apps.py "${@:2}" ;;
        --metrics) other=unmeasured; shift; continue ;;
        --kvrocks) other=kvrocks; shift; continue ;;
        --long) long=1; shift; continue ;;
        --standalone) standalone=1; shift; continue ;;
        --short) long=; shift; continue ;;
        --cluster) standalone=; shift; continue ;;
        --) directives=("${@:2}"); break ;;
        --rounds) rounds=$2 ;; --requests) requests=$2 ;; --keys) keys=$2 ;; --tests) tests=$2 ;; --pipelines) pipelines=$2 ;;
        --bytes) bytes=$2 ;;
        --nodes) nodes=$2 ;; --peer) peer=$2 ;; --churn) churn=$2 ;; --memory) memory=$2 ;; --threads) threads=$2 ;;
        *) echo "unknown option $1" >&2; exit 2 ;;
    esac
    shift 2
done
if [ -n "$threads" ] && [ -z "${COMPARED_THREADS:-}" ]; then
    for count in $threads; do
        echo "io-threads $count"
        COMPARED_THREADS=$count benches/compare.sh "${given[@]}"
    done
    exit
fi
peer_options=()
if [ -n "${COMPARED_THREADS:-}" ]; then
    directives+=(--io-threads "$COMPARED_THREADS")
    if [ "$other" = kvrocks ]; then peer_options+=(--workers "$COMPARED_THREADS"); else peer_options+=(--io-threads "$COMPARED_THREADS"); fi
fi
if [ -n "$memory" ]; then
    [ "$other" = kvrocks ] || { echo "--memory needs --kvrocks" >&2; exit 2; }
    keys=$((memory * 10 * 1048576 / (bytes + 16)))
    directives+=(--maxmemory "${memory}mb")
    # Kvrocks has no overall limit: half goes to its block cache, and half to its four write buffers.
    peer_options+=(--rocksdb.block_cache_size $((memory / 2)) --rocksdb.write_buffer_size $((memory / 8)))
fi
case "$nodes $other" in
    "1 redis") : "${tests:=get set incr hset sadd zadd lpush lpop xadd mset logins limiter bullmq}" ;;
    "1 "*) : "${tests:=set get incr mset}" ;;
    "3 redis") : "${tests:=set get bullmq}" ;;
    *) echo "--nodes is 1, or 3 beside Redis" >&2; exit 2 ;;
esac
if [ -n "$long" ]; then : "${requests:=1500000}" "${churn:=1000000}"; else : "${requests:=300000}" "${churn:=0}"; fi
for tool in "$peer" redis-benchmark redis-cli; do
    command -v "$tool" >/dev/null || { echo "$tool is needed (Debian: redis-server redis-tools)" >&2; exit 2; }
done
work=$(mktemp -d)
other_pids=() ours_pids=()
cleanup() { kill "${other_pids[@]}" "${ours_pids[@]}" 2>/dev/null || true; wait 2>/dev/null || true; rm -rf "$work"; }
trap cleanup EXIT

free_port() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'; }
await() { # port pattern command...
    for _ in $(seq 1200); do redis-cli -p "$1" "${@:3}" 2>/dev/null | grep "$2" >/dev/null && return; sleep 0.05; done
    echo "port $1 does not answer $2 to ${*:3}" >&2; exit 1
}

if [ "$other" = unmeasured ]; then
    cargo build --release --quiet --features unmeasured
    cp target/release/redynamo "$work/unmeasured"
fi
[ -n "${REDYNAMO:-}" ] || cargo build --release --quiet
ours=${REDYNAMO:-target/release/redynamo}
if [ -z "${REDYNAMO_LOAD:-}" ] && { [ "$nodes" = 3 ] || [ -n "$long" ]; }; then
    cp "$ours" "$work/redynamo" && ours=$work/redynamo
    REDYNAMO_LOAD=$(cargo bench --no-run --bench load 2>&1 | sed -n 's/.*Executable.*(\(.*\))/\1/p')
fi

serve() { # program port peer-port directives...
    env -u REDYNAMO -u REDYNAMO_LOAD "$1" --port "$2" --bind 127.0.0.1 --peer-port "$3" --admin-port off --dir "$work/$2" \
        --appendfsync everysec --loglevel warning "${@:4}" "${directives[@]}" >/dev/null &
}

serve_peer() { # port directives...
    mkdir "$work/$1"
    "$peer" --port "$1" --bind 127.0.0.1 --dir "$work/$1" --save "" --appendonly yes --appendfsync everysec "${peer_options[@]}" "${@:2}" >/dev/null &
}

other_port=$(free_port)
case "$other" in
    redis) serve_peer "$other_port" --repl-diskless-sync-delay 0 ;;
    kvrocks) mkdir "$work/other"; kvrocks --port "$other_port" --bind 127.0.0.1 --dir "$work/other" --log-dir "$work/other" "${peer_options[@]}" >/dev/null & ;;
    unmeasured) serve "$work/unmeasured" "$other_port" "$(free_port)" ;;
esac
other_pids+=("$!")
await "$other_port" PONG ping
ours_ports= join=()
for node in $(seq "$nodes"); do
    port=$(free_port) peer_port=$(free_port) cluster_port=0
    [ "$nodes" = 1 ] || [ -n "$standalone" ] || cluster_port=$(free_port)
    serve "$ours" "$port" "$peer_port" --cluster-port "$cluster_port" --node-name "node-$node" "${join[@]}"
    ours_pids+=("$!")
    await "$port" PONG ping
    ours_ports+=${ours_ports:+,}$((cluster_port ? cluster_port : port))
    if [ "$node" = 1 ]; then
        join=(--join "127.0.0.1:$peer_port")
    else
        serve_peer "$(free_port)" --replicaof 127.0.0.1 "$other_port"
        other_pids+=("$!")
    fi
done
if [ "$nodes" = 3 ]; then
    await "$other_port" "slave1:.*state=online" info replication
    await "$port" "^OK" dynamo.with W 3 set ready yes
    # Until each node has taken up its partitions.
    sleep 5
fi

# Runs the load of benches/load.rs on a server.
load() { # name options...
    local how=(--ports "$other_port")
    if [ "$1" = ours ]; then how=(--ports "$ours_ports"); fi
    case "$nodes $1 $standalone" in "3 other "*) how+=(--wait) ;; "3 ours ") how+=(--cluster) ;; esac
    "$REDYNAMO_LOAD" "${how[@]}" --clients "$clients" --keys "$keys" --bytes "$bytes" "${@:2}"
}



# Sums a field of /proc over the processes of a server.
sum() { # name file program
    local -n pids=$1_pids
    for pid in "${pids[@]}"; do cat "/proc/$pid/$2"; done | awk "$3 END { print sum }"
}
ticks() { sum "$1" stat '{ sum += $14 + $15 }'; }
mebibytes() { sum "$1" status "/^$2/"' { sum += int($2 / 1024) }'; }
hz=$(getconf CLK_TCK)
if [ -n "$long" ]; then
    for name in other ours; do load "$name" --test fill --pipeline 64 >/dev/null; done
    # Until flushes have ended, and the allocators have returned their unused pages.
    sleep 15
    echo "memory after setting $keys keys, MiB: $other $(mebibytes other VmRSS), redynamo $(mebibytes ours VmRSS)"
fi


LOGINS="redis.call('HSET', KEYS[1], 'user', ARGV[1], 'token', KEYS[2], 'role', 'member') redis.call('EXPIRE', KEYS[1], 60)
    redis.call('DEL', KEYS[2]) return redis.call('HGETALL', KEYS[3])"
LIMITER="local now = redis.call('INCR', KEYS[2]) redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now - 10000)
    redis.call('ZADD', KEYS[1], now, now) return redis.call('ZCARD', KEYS[1])"

# Prints BullMQ's jobs a second, errors and jobs.
bullmq() { # ports seconds jobs-before
    local found
    mapfile -t found < <(cd tests/clients && python3 -B -c 'import libraries as it
print(it.install_node("node", it.HERE / "package.json"), it.node_programs() / "node", sep="\n")' | tail -2)
    JOBS_BEFORE=$3 NODE_MODULES=${found[0]} "${found[1]}" benches/steps.mjs bullmq bull "$2" ${1//,/ }
}

wear() { # name ports test
    case "$churn $3" in
        "0 "*) ;;
        *bullmq) bullmq "$2" 0 "$churn" ;;
        *logins | *limiter) run "$1" "$2" "$3" 16 "$churn" ;;
    esac >/dev/null
}

# What redis-benchmark is to send for a test: a command of its own, or one that it has a name for.
asked() { # test port
    local any=__rand_int__
    case "$1" in
        hget) echo "HGET myhash element:$any" ;;
        sismember) echo "SISMEMBER myset element:$any" ;;
        zscore) echo "ZSCORE myzset element:$any" ;;
        xadd) echo "XADD mystream * field value:$any" ;;
        logins) echo "EVALSHA $(redis-cli -p "$2" script load "$LOGINS") 3 login:$any login:$any login:$any $any" ;;
        limiter) echo "-r 100 EVALSHA $(redis-cli -p "$2" script load "$LIMITER") 2 window:$any calls" ;;
        *) echo "-t $1" ;;
    esac
}

# One run: prints "throughput p50 p99 p99.9 cpu-us-per-operation".
run() { # name port test pipeline count
    local before figures errors count=$5
    before=$(ticks "$1")
    if [ "$3" = bullmq ]; then
        read -r figures errors count < <(bullmq "$2" 5 0)
        [ "$errors" = 0 ] || { echo "BullMQ had $errors errors" >&2; exit 1; }
        figures="${figures%.*} 0 0 0"
    elif [ "$nodes" = 3 ] || [[ -n $memory && $3 == [gs]et ]]; then
        figures=$(load "$1" --test "$3" --pipeline "$4" --requests "$5")
    elif [ "$3" = locks ]; then
        figures=$(benches/locks.py "$2" "$5" "$clients" "$keys" | summary)
    else
        local -a words; read -ra words <<<"$(asked "$3" "$2")"
        figures=$(redis-benchmark -h 127.0.0.1 -p "$2" -P "$4" -n "$5" -c "$clients" -r "$keys" -d "$bytes" "${words[@]}" \
            2>/dev/null | summary)
    fi
    awk -v cpu=$(($(ticks "$1") - before)) -v hz="$hz" -v count="$count" \
        '{ printf "%s %.2f\n", $0, cpu * 1000000 / hz / count }' <<<"$figures"
}

# Throughput and percentiles out of what redis-benchmark prints.
summary() {
    awk '/throughput summary/ { rate = $3 }
         /% <= / { p = $1 + 0; ms = $3 + 0
                   if (p >= 50 && !p50) p50 = ms; if (p >= 99 && !p99) p99 = ms; if (p >= 99.9 && !p999) p999 = ms }
         END { printf "%.0f %.3f %.3f %.3f\n", rate, p50, p99, p999 }'
}

median() { sort -n | awk '{ v[NR] = $1 } END { print v[int((NR + 1) / 2)] }'; }

printf '%-9s %-4s %-10s %12s %9s %9s %9s %11s\n' test pipe server "requests/s" "p50 ms" "p99 ms" "p99.9 ms" "CPU µs/op"
for pipeline in $pipelines; do
    for test in $tests; do
        count=$requests
        [ "$test" = mset ] && count=$((requests / 5))
        [ "$test" != bullmq ] || [ "$pipeline" = 1 ] || continue
        wear other "$other_port" "$test"
        wear ours "$ours_ports" "$test"
        : >"$work/other.txt"; : >"$work/ours.txt"
        for _ in $(seq "$rounds"); do
            run other "$other_port" "$test" "$pipeline" "$count" >>"$work/other.txt"
            run ours "$ours_ports" "$test" "$pipeline" "$count" >>"$work/ours.txt"
        done
        ratios=()
        for column in 1 2 3 4 5; do
            r=$(awk -v c=$column '{ print $c }' "$work/other.txt" | median)
            o=$(awk -v c=$column '{ print $c }' "$work/ours.txt" | median)
            eval "other_$column=$r ours_$column=$o"
            ratios+=("$(awk -v o="$o" -v r="$r" 'BEGIN { if (r > 0) printf "%.2f", o / r; else printf "-" }')")
        done
        printf '%-9s %-4s %-10s %12s %9s %9s %9s %11s\n' "$test" "$pipeline" "$other" "$other_1" "$other_2" "$other_3" "$other_4" "$other_5"
        printf '%-9s %-4s %-10s %12s %9s %9s %9s %11s\n' "" "" redynamo "$ours_1" "$ours_2" "$ours_3" "$ours_4" "$ours_5"
        printf '%-9s %-4s %-10s %12s %9s %9s %9s %11s\n' "" "" ratio "${ratios[@]}"
    done
done

echo "most memory, MiB: $other $(mebibytes other VmHWM), redynamo $(mebibytes ours VmHWM)"
