#!/usr/bin/env python3
"""The workload that packaging/optimized records its profile from: `train.py BINARY`.

The compiler optimizes code that does not run here for size, so add any path whose speed matters.
"""

import pathlib
import subprocess
import sys
import tempfile

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "tests" / "clients"))

import nodes

# In commands, # stands for a random number and $ for a value of 100 bytes.
COMMANDS = """
    SET key:# $; GET key:#; SET lock:# # NX PX 500; INCR count:#; EXPIRE count:# 5; TTL count:#; EXISTS key:#; DEL key:#
    MSET key:# $ key:# $ key:# $ key:# $; MGET key:# key:# key:# key:#; PUBLISH news $
    HSET hash field:# $; HGET hash field:#; HDEL hash field:#; HSET user:# name $ age #; HINCRBY user:# visits 1; HGETALL user:#
    SADD set member:#; SISMEMBER set member:#; SPOP set; SADD tags:# a b #; SMEMBERS tags:#
    ZADD ranks # member:#; ZSCORE ranks member:#; ZRANGEBYSCORE ranks # +inf LIMIT 0 5; ZREM ranks member:#; ZPOPMIN ranks
    LPUSH list $; RPUSH list $; LRANGE list 0 9; LPOP list; BRPOP list 1
    XADD events * field $; XRANGE events - + COUNT 5
"""
JOB = """
    local id = redis.call('INCR', KEYS[1])
    local job = 'job:' .. id
    redis.call('HSET', job, 'data', cjson.encode(cmsgpack.unpack(cmsgpack.pack({id = id, text = ARGV[1]}))), 'tries', 0)
    redis.call('LPUSH', KEYS[2], id)
    redis.call('RPOPLPUSH', KEYS[2], KEYS[3])
    redis.call('ZADD', KEYS[4], id, id)
    redis.call('ZREMRANGEBYSCORE', KEYS[4], '-inf', id - 50)
    redis.call('XADD', KEYS[5], 'MAXLEN', '~', 100, '*', 'job', id)
    redis.call('LREM', KEYS[3], -1, id)
    redis.call('DEL', 'job:' .. id - 5)
    return {redis.call('HGETALL', job), redis.call('HMGET', job, 'tries', 'delay')}
"""


def send(port: int, words: list[str], count: int, keys: int) -> None:
    """Sends a command `count` times in pipelines, and a fifth as often by itself."""
    words = [word.replace("#", "__rand_int__").replace("$", "v" * 100) for word in words]
    for pipeline, requests in ((16, count), (1, count // 5)):
        options = f"-h 127.0.0.1 -p {port} -c 20 -P {pipeline} -n {requests} -r {keys}".split()
        subprocess.run(["redis-benchmark", *options, *words], check=True, stdout=subprocess.DEVNULL)


def work(port: int, count: int, strings: int) -> None:
    for line in ("SET key:# $", "GET key:#"):
        send(port, line.split(), strings, strings)
    for line in COMMANDS.strip().replace("\n", ";").split(";"):
        send(port, line.split(), count, count)
    send(port, ["EVAL", JOB, "5", "ids", "waiting", "active", "done", "history", "$"], count // 4, count)


with tempfile.TemporaryDirectory() as directory:
    # Replace the settings of tests, which check invariants, with the shipped defaults.
    nodes.DEFAULTS = f"{directory}/empty.conf"
    pathlib.Path(nodes.DEFAULTS).touch()
    binary, log = sys.argv[1], f"{directory}/log"
    # With little memory, the node also flushes, compacts and reads from disk.
    for memory, count in (("0", 16_000), ("256mb", 1_600)):
        node = nodes.single(binary, f"{directory}/{memory}", log, "--maxmemory", memory)
        work(node.port, count, 320_000)
        node.stop()
    cluster = nodes.Local(binary, 3, f"{directory}/cluster", log, cluster_mode=False)
    try:
        for port in cluster.ports:
            work(port, 800, 40_000)
    finally:
        cluster.stop()
