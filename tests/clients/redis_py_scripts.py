"""What people do with scripts, through redis-py: `redis_py_scripts.py PORT ...`. Locks, limits, and queues whose scripts use
keys that they do not name."""

import sys
import threading
import time

import redis
from checks import check, equal, raises, tell

PORTS = [int(word) for word in sys.argv[1:]]

# A window that slides, as limiters have it: who was let in lately, by the server's clock.
LIMIT = """
redis.replicate_commands()
local now = redis.call('TIME')
local ms = now[1] * 1000 + math.floor(now[2] / 1000)
local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[2]) end
if count > tonumber(ARGV[1]) then return {0, redis.call('PTTL', KEYS[1])} end
return {1, ms}
"""

# As job queues do it: names are made from what a job says, of keys that no client has named.
PUSH = """
local job = cjson.decode(ARGV[1])
for _, field in ipairs({'class', 'args'}) do
  redis.call('HSET', 'job:' .. job.jid, field, cjson.encode(job[field]))
end
redis.call('SADD', 'queues', job.queue)
redis.call('SADD', 'queue:' .. job.queue, job.jid)
return redis.call('SCARD', 'queue:' .. job.queue)
"""


def main():
    for port in PORTS:
        check(f"a lock is one client's at a time, port {port}", lock, port)
        check(f"scripts are registered, called and found again, port {port}", registered, port)
        check(f"scripts use keys that they do not name, port {port}", undeclared, port)
    check("locks exclude each other through all nodes", exclusive)
    check("a limit lets in as many as it says, through all nodes", limited)
    check("functions are loaded once and called everywhere", functions)
    if len(PORTS) > 1:
        check("a lock and its counter go on while a node dies", through_a_death)


def connect(port, **options):
    return redis.Redis(host="127.0.0.1", port=port, decode_responses=True, **options)


def lock(port):
    client = connect(port)
    mine, other = client.lock("lock", timeout=10), client.lock("lock", timeout=10, blocking=False)
    equal(mine.acquire(), True)
    equal(other.acquire(), False)
    equal(mine.extend(20), True)
    assert client.pttl("lock") > 20_000
    equal(mine.reacquire(), True)
    mine.release()
    equal(other.acquire(), True)
    client.delete("lock")
    raises(redis.exceptions.LockNotOwnedError, "no longer owned", other.release)


def registered(port):
    client = connect(port)
    client.script_flush()
    multiply = client.register_script("return redis.call('INCRBY', KEYS[1], ARGV[1] * ARGV[2])")
    client.delete("{m}product")
    equal(multiply(keys=["{m}product"], args=[6, 7]), 42)
    equal(client.script_exists(multiply.sha), [True])
    with client.pipeline() as pipeline:
        pipeline.set("{m}product", 1)
        multiply(keys=["{m}product"], args=[2, 3], client=pipeline)
        pipeline.get("{m}product")
        equal(pipeline.execute(), [True, 7, "7"])
    client.script_flush()
    raises(redis.exceptions.NoScriptError, "No matching script", client.evalsha, multiply.sha, 1, "{m}product", 1, 1)
    equal(multiply(keys=["{m}product"], args=[1, 1]), 8)
    raises(redis.exceptions.ResponseError, "user_script:1: mine", client.eval, "error('mine')", 0)


def undeclared(port):
    client = connect(port)
    client.flushdb()
    push = client.register_script(PUSH)
    for number in range(20):
        job = f'{{"jid":"{number}","queue":"q{number % 2}","class":"Mail","args":[1,{{"to":"you"}}]}}'
        equal(push(args=[job]), number // 2 + 1)
    equal(client.smembers("queues"), {"q0", "q1"})
    equal(client.hgetall("job:7")["class"], '"Mail"')
    equal(client.dbsize(), 23)


def exclusive():
    """Each reads and writes by itself what the lock protects: nothing else keeps the sum right."""
    connect(PORTS[0]).set("{x}sum", 0)
    each, failures = 15, []

    def add(port):
        client = connect(port)
        try:
            for _ in range(each):
                with client.lock("{x}lock", timeout=60, sleep=0.005):
                    client.set("{x}sum", int(client.get("{x}sum")) + 1)
        except Exception as error:  # noqa: BLE001: reported by the thread that waits
            failures.append(error)

    threads = [threading.Thread(target=add, args=[port]) for port in PORTS * 2]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    equal(failures, [])
    equal(connect(PORTS[-1]).get("{x}sum"), str(each * len(threads)))


def limited():
    connect(PORTS[0]).delete("limit")
    limits = [connect(port).register_script(LIMIT) for port in PORTS]
    answers = [limits[turn % len(limits)](keys=["limit"], args=[10, 60_000]) for turn in range(25)]
    equal([let_in for let_in, _ in answers], [1] * 10 + [0] * 15)
    assert 0 < answers[-1][1] <= 60_000 and abs(answers[0][1] / 1000 - time.time()) < 60


def functions():
    code = "#!lua name=names\nredis.register_function('greet', function(keys, args) return 'hello ' .. args[1] end)"
    equal(connect(PORTS[0]).function_load(code, replace=True), "names")
    for port in PORTS:
        equal(connect(port).fcall("greet", 0, "you"), "hello you")
    connect(PORTS[-1]).function_delete("names")
    raises(redis.exceptions.ResponseError, "Function not found", connect(PORTS[0]).fcall, "greet", 0, "you")


def through_a_death():
    """Of an increment whose outcome is unknown nobody can say whether it counts; of all others one can."""
    client, victim = connect(PORTS[0]), PORTS[-1]
    add = client.register_script("redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])")
    client.delete("{d}a", "{d}b")
    done = unknown = 0

    def count(seconds):
        nonlocal done, unknown
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            try:
                add(keys=["{d}a", "{d}b"])
                done += 1
            except redis.exceptions.ResponseError as error:
                assert str(error).startswith(("UNKNOWN", "NOREPLICAS")), error
                unknown += str(error).startswith("UNKNOWN")

    count(0.5)
    killer = threading.Thread(target=tell, args=["kill", victim])
    killer.start()
    count(2)
    killer.join()
    tell("start", victim)
    count(1)
    one, other = map(int, client.mget("{d}a", "{d}b"))
    equal(one, other)
    assert done <= one <= done + unknown, f"{done} were done, {unknown} may have been, {one} are there"


main()
