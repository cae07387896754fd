#!/usr/bin/env bash
# redynamo beside redis-server (AOF, everysec): the same load on both in turn, several rounds, and the ratios of
# throughput, latency percentiles and server CPU per operation.
#
#   benches/compare.sh [--nodes 3 [--standalone]] [--metrics | --kvrocks | --peer valkey-server] [--long] [--rounds 3]
#                      [--requests 300000] [--keys 1000000] [--tests "set get incr mset"] [--pipelines "1 16"] [-- directives]
#
# --nodes 3     three nodes (N=3 R=2 W=2) beside a primary with two replicas, where each SET is followed by WAIT 1; CPU is
#               that of all processes. Tests are set and get (benches/load.rs). Each key goes to its coordinator, as from a
#               cluster client; with --standalone it goes to any node, which forwards two of three.
# --long        sets every key first, and sends 1,500,000 requests a run, so that flushes and merges count.
# --peer        another program in the place of redis-server.
# --metrics     the other server is redynamo built to count nothing: the ratio of CPU per operation is what metrics cost.
# --kvrocks     it is that, which keeps its data on disk as well; it must be on the PATH.
#
# Tests are those of redis-benchmark (set, get, incr, mset, hset, sadd, zadd, lpush, lpop, rpush, rpop, spop, ...), and hget,
# sismember, zscore, xadd and locks (benches/locks.py: SET NX PX, then the script that lets the lock go; at pipeline 1 always).
#
# Needs redis-server and redis-benchmark (Debian: redis-server, redis-tools). Builds what it runs, unless REDYNAMO and
# REDYNAMO_LOAD name those programs. Machines are noisy: read the medians, and the ratios before the absolute figures.
set -euo pipefail
cd "$(dirname "$0")/.."

rounds=3 requests= keys=1000000 clients=50 bytes=100 tests= pipelines="1 16"
nodes=1 long= standalone= other=redis peer=redis-server directives=()
while [ $# -gt 0 ]; do
    case "$1" in
        --metrics) other=unmeasured; shift; continue ;;
        --kvrocks) other=kvrocks; shift; continue ;;
        --long) long=1; shift; continue ;;
        --standalone) standalone=1; shift; continue ;;
        --) directives=("${@:2}"); break ;;
        --rounds) rounds=$2 ;; --requests) requests=$2 ;; --keys) keys=$2 ;; --tests) tests=$2 ;; --pipelines) pipelines=$2 ;;
        --nodes) nodes=$2 ;; --peer) peer=$2 ;;
        *) echo "unknown option $1" >&2; exit 2 ;;
    esac
    shift 2
done
case "$nodes $other" in
    "1 "*) : "${tests:=set get incr mset}" ;;
    "3 redis") : "${tests:=set get}" ;;
    *) echo "--nodes is 1, or 3 beside Redis" >&2; exit 2 ;;
esac
if [ -n "$long" ]; then : "${requests:=1500000}"; else : "${requests:=300000}"; fi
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
    "$peer" --port "$1" --bind 127.0.0.1 --dir "$work/$1" --save "" --appendonly yes --appendfsync everysec "${@:2}" >/dev/null &
}

other_port=$(free_port)
case "$other" in
    redis) serve_peer "$other_port" --repl-diskless-sync-delay 0 ;;
    kvrocks) mkdir "$work/other"; kvrocks --port "$other_port" --bind 127.0.0.1 --dir "$work/other" --log-dir "$work/other" >/dev/null & ;;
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

if [ -n "$long" ]; then
    for name in other ours; do load "$name" --test fill --pipeline 64 >/dev/null; done
fi

# Sums a field of /proc over the processes of a server.
sum() { # name file program
    local -n pids=$1_pids
    for pid in "${pids[@]}"; do cat "/proc/$pid/$2"; done | awk "$3 END { print sum }"
}
ticks() { sum "$1" stat '{ sum += $14 + $15 }'; }
hz=$(getconf CLK_TCK)

# What redis-benchmark is to send for a test: a command of its own, or one that it has a name for.
asked() {
    local any=__rand_int__
    case "$1" in
        hget) echo "HGET myhash element:$any" ;;
        sismember) echo "SISMEMBER myset element:$any" ;;
        zscore) echo "ZSCORE myzset element:$any" ;;
        xadd) echo "XADD mystream * field value:$any" ;;
        *) echo "-t $1" ;;
    esac
}

# One run: prints "throughput p50 p99 p99.9 cpu-us-per-operation".
run() { # name port test pipeline count
    local before figures
    before=$(ticks "$1")
    if [ "$nodes" = 3 ]; then
        figures=$(load "$1" --test "$3" --pipeline "$4" --requests "$5")
    elif [ "$3" = locks ]; then
        figures=$(benches/locks.py "$2" "$5" "$clients" "$keys" | summary)
    else
        local -a words; read -ra words <<<"$(asked "$3")"
        figures=$(redis-benchmark -h 127.0.0.1 -p "$2" -P "$4" -n "$5" -c "$clients" -r "$keys" -d "$bytes" "${words[@]}" \
            2>/dev/null | summary)
    fi
    awk -v cpu=$(($(ticks "$1") - before)) -v hz="$hz" -v count="$5" \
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
peak() { sum "$1" status '/^VmHWM/ { sum += int($2 / 1024) }'; }
echo "most memory, MiB: $other $(peak other), redynamo $(peak ours)"
