"""redis-py in cluster mode: `redis_py_cluster.py PORT ...`; the ports of the cluster face are in CLUSTER_PORTS.

Nodes die, come back, join, are drained and leave while a client writes, and another one that takes the cluster for a single
Redis: what they see of that is counted, and must be no error and a short stall.
"""

import os
import sys
import threading
import time

from checks import check, equal, say, tell
from redis import Redis, exceptions
from redis.cluster import ClusterNode, RedisCluster

PORTS = [int(word) for word in sys.argv[1:]]
FACES = [int(word) for word in os.environ["CLUSTER_PORTS"].split()]
# Seconds that a write may take. None was seen to take more than a tenth of it.
LONGEST_STALL = 4


def main():
    for protocol in (2, 3):
        client = connect(protocol)
        client.flushall()
        for function in (slots, many_keys, scanning, pipelines, transactions, messages, sharded_messages):
            check(f"{function.__name__}, RESP{protocol}", function, client)
        client.close()
    check("a node dies and comes back while clients write", death_and_return)
    check("a node joins, is drained and leaves while clients write", coming_and_going)


def connect(protocol=3, **options):
    nodes = [ClusterNode("127.0.0.1", port) for port in FACES]
    return RedisCluster(startup_nodes=nodes, protocol=protocol, **options)


def slots(client):
    equal(sorted(node.port for node in client.get_primaries()), sorted(FACES))
    equal(client.get_replicas(), [])
    equal(client.cluster_info()["cluster_state"], "ok")
    for number in range(200):
        node = client.get_node_from_key(f"key:{number}")
        client.set(f"key:{number}", number)
        equal(client.get_redis_connection(node).execute_command("CLUSTER", "COUNTKEYSINSLOT", client.keyslot(f"key:{number}")) >= 1, True)


def many_keys(client):
    equal(client.mset_nonatomic({f"many:{n}": n for n in range(300)}) != [], True)
    equal(client.mget_nonatomic([f"many:{n}" for n in range(300)]), [str(n).encode() for n in range(300)])
    equal(client.mset({"{t}a": 1, "{t}b": 2}), True)
    equal(client.mget("{t}a", "{t}b"), [b"1", b"2"])
    equal(client.delete(*[f"many:{n}" for n in range(300)]), 300)


def scanning(client):
    client.flushall()
    for n in range(500):
        client.set(f"scan:{n}", n)
    found = list(client.scan_iter(count=50))
    equal(sorted(found), sorted(f"scan:{n}".encode() for n in range(500)))
    equal(client.dbsize(target_nodes=RedisCluster.PRIMARIES), 500)


def pipelines(client):
    pipe = client.pipeline()
    for n in range(500):
        pipe.set(f"pipe:{n}", n)
    pipe.incr("pipe:7").get("pipe:7")
    answers = pipe.execute()
    equal((answers[:500], answers[500:]), ([True] * 500, [8, b"8"]))


def transactions(client):
    client.set("{t}n", 1)
    with client.pipeline(transaction=True) as pipe:
        pipe.watch("{t}n")
        pipe.multi()
        pipe.incr("{t}n").set("{t}m", "x").get("{t}n")
        equal([answer in (True, b"OK") or answer for answer in pipe.execute()], [2, True, b"2"])


def messages(client):
    listener = client.pubsub()
    listener.subscribe("news")
    listener.psubscribe("n*")
    for _ in range(2):
        listener.get_message(timeout=10)
    client.publish("news", "hello")
    heard = [listener.get_message(timeout=10) for _ in range(2)]
    equal(sorted(message["type"] for message in heard), ["message", "pmessage"])
    equal({message["data"] for message in heard}, {b"hello"})
    listener.close()


def sharded_messages(client):
    listener = client.pubsub()
    listener.ssubscribe("shard")
    deadline = time.monotonic() + 10
    heard = None
    while heard is None and time.monotonic() < deadline:
        message = listener.get_sharded_message(timeout=0.2)
        if message is None or message["type"] != "smessage":
            client.spublish("shard", "hello")
            continue
        heard = message["data"]
    equal(heard, b"hello")
    listener.close()


def death_and_return():
    def happen():
        tell("kill", PORTS[2])
        time.sleep(2)
        tell("start", PORTS[2])
        time.sleep(2)

    # Without it the library asks for the slots again only when it was sent elsewhere five times.
    client = connect(socket_timeout=5, reinitialize_steps=1)
    write_while(client, happen)
    # On a busy machine the node takes longer to start.
    began = time.monotonic()
    while {node.port for node in client.get_primaries()} != set(FACES) and time.monotonic() - began < 60:
        # Keys of every node: the one that sent the client for the slots may have known of the return before the one it asked.
        for number in range(20):
            client.incr(f"counter:{number}")
        time.sleep(0.1)
    equal(sorted(node.port for node in connect().get_primaries()), sorted(FACES))
    equal({node.port for node in client.get_primaries()}, set(FACES))


def coming_and_going():
    def happen():
        tell("join", 0)
        time.sleep(0.5)
        tell("drain", 0)
        time.sleep(0.5)
        tell("leave", 0)
        time.sleep(0.5)

    write_while(connect(socket_timeout=5, reinitialize_steps=1), happen)


def write_while(clustered, happen):
    """Both clients write until `happen` is over; each may see as much as the constants above say."""
    stop, seen = threading.Event(), {}

    def write(name, client):
        writes, errors, longest = 0, [], 0.0
        while not stop.is_set():
            began = time.monotonic()
            try:
                client.incr(f"counter:{writes % 100}")
            except exceptions.RedisError as error:
                errors.append(repr(error))
            longest = max(longest, time.monotonic() - began)
            writes += 1
        seen[name] = (writes, errors, longest)

    clients = {"clustered": clustered, "single": Redis(port=PORTS[0], socket_timeout=5)}
    writers = [threading.Thread(target=write, args=pair) for pair in clients.items()]
    [writer.start() for writer in writers]
    time.sleep(0.5)
    happen()
    stop.set()
    [writer.join() for writer in writers]
    for name, (writes, errors, longest) in seen.items():
        say(f"{name}: {writes} writes, {len(errors)} errors, the longest took {longest:.3f} s; {errors[:3]}")
        # Of a command that was sent to a dying node nobody can say whether it was done, and each of the two others may send
        # one before it sees its link end. The library tries those again if it takes the cluster for one.
        assert len(errors) <= (0 if name == "clustered" else 2), errors
        assert longest <= LONGEST_STALL, longest


if __name__ == "__main__":
    main()
