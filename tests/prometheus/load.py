"""Clients that read and write all the time, through every node, and do not mind when one is away."""

import random
import threading
import time


class Load:
    """A few commands of every kind, `rate` times a second and node."""

    def __init__(self, nodes, rate=40):
        self.stopping, self.pause = threading.Event(), 1 / rate
        self.threads = [threading.Thread(target=self.run, args=(node,), daemon=True) for node in nodes]
        for thread in self.threads:
            thread.start()

    def run(self, node):
        wire = None
        while not self.stopping.wait(self.pause):
            n = random.randrange(500)
            commands = [("SET", f"key:{n}", "x" * 100, "EX", 3600), ("GET", f"key:{n}"), ("GET", f"none:{n}"), ("DYNAMO.WITH", "R", 2, "GET", f"key:{n}"),
                        ("SET", f"brief:{n}", n, "PX", 100), ("INCR", "visits"), ("HSET", f"user:{n % 50}", "name", n), ("HGETALL", f"user:{n % 50}"),
                        ("MSET", "last", n, f"last:{n % 20}", n), ("PUBLISH", "news", n), ("LPUSH",)]
            try:
                wire = wire or node.wire()
                wire.pipeline(commands)
            except (OSError, ValueError):
                wire = None
                time.sleep(0.2)

    def stop(self):
        self.stopping.set()
        for thread in self.threads:
            thread.join(10)
