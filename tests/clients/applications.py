"""Applications as people write them, unchanged, on a cluster: `applications.py PORT PORT PORT`.

Each connects to one node as if it were a Redis of its own, and different parts of an application to different nodes. The
third node is killed while they work, and comes back. What must be exact under that (locks, counters that are read and
written back) is in a database that is set to be strict, as docs/consistency.md says.
"""

import os
import sys
import tempfile
import threading
import time

import django
import huey
import limits
import redis
import rq
from checks import check, equal, say, tell
from django.conf import settings
from redis.backoff import ExponentialBackoff
from redis.exceptions import ConnectionError, LockError, RedisError, TimeoutError, WatchError
from redis.retry import Retry

import jobs

PORTS = [int(word) for word in sys.argv[1:]]
STAYING, LEAVING = PORTS[:2], PORTS[2]
JOBS = 300
STRICT = 9  # as in nodes.py
# More than any step takes on a busy machine.
PATIENCE = 120


def main():
    known = {name.decode() for name in connect(PORTS[0]).command_list()}
    for needs, name, application in CHECKS:
        if needs <= known:
            check(name, application)


def connect(port, **options):
    """A client that tries again for as long as a node needs to come back, as its documentation advises."""
    retry = Retry(ExponentialBackoff(cap=0.5, base=0.05), 60)
    return redis.Redis(port=port, retry=retry, retry_on_error=[ConnectionError, TimeoutError], **options)


class Death:
    """The third node dies after a moment, and comes back after another: while the body runs, or at its end."""

    def __enter__(self):
        self.thread = threading.Thread(target=self.run)
        self.thread.start()
        return self

    def run(self):
        time.sleep(0.5)
        tell("kill", LEAVING)
        time.sleep(2)
        tell("start", LEAVING)

    def __exit__(self, *_):
        self.thread.join()


def until(holds, what):
    """Waits until something is so. A question that was not answered is asked again."""
    deadline = time.monotonic() + PATIENCE
    while not (held := sure(holds)):
        assert time.monotonic() < deadline, what()
        time.sleep(0.1)
    return held


def rq_jobs():
    path = os.path.join(tempfile.mkdtemp(), "done")
    queue = rq.Queue("work", connection=connect(PORTS[0]))
    given = [queue.enqueue(jobs.note, path, number, result_ttl=600, retry=rq.Retry(max=20)) for number in range(JOBS)]
    stop = threading.Event()

    def work(port):
        # Somebody starts a worker again that ends, as a service manager does.
        while not stop.is_set():
            try:
                rq_burst(port)
            except (RedisError, OSError) as error:
                say(f"a worker at {port} begins anew: {error!r}")
            time.sleep(0.1)

    workers = [threading.Thread(target=work, args=[port]) for port in PORTS]
    with Death():
        [worker.start() for worker in workers]
    try:
        until(lambda: queue.count == 0, lambda: f"{queue.count} jobs are left")
    finally:
        stop.set()
        [worker.join() for worker in workers]
    before, statuses = sum(jobs.noted(path).values()), {}

    def all_finished():
        rq_recover(queue)
        rq_burst(PORTS[0])
        statuses.update((number, job.get_status(refresh=True)) for number, job in enumerate(given))
        return set(statuses.values()) == {"finished"}

    until(all_finished, lambda: {number: status for number, status in statuses.items() if status != "finished"})
    equal(sorted(jobs.noted(path)), list(range(JOBS)))
    equal([job.return_value() for job in given], list(range(JOBS)))
    say(f"{sum(jobs.noted(path).values())} runs, {sum(jobs.noted(path).values()) - before} of them after rq's maintenance")


def rq_burst(port):
    """A worker that ends when there is nothing to do."""
    connection = connect(port)
    Worker([rq.Queue("work", connection=connection)], connection=connection).work(burst=True, logging_level="ERROR")


def rq_recover(queue):
    """What rq's workers do for jobs whose worker was lost, and an operator for those that failed (`rq requeue --all`). rq
    waits for a minute or more before: here everybody knows that no worker is left, so it is told that the time is over."""
    started, taken = queue.started_job_registry, queue.intermediate_queue
    queue.connection.delete(started.cleanup_lock_key)
    started.cleanup(timestamp=time.time() + 86400)
    taken.should_be_cleaned_up = lambda _: True
    for _ in range(2):
        taken.cleanup(Worker([queue], connection=queue.connection), queue)
    for job in queue.failed_job_registry.get_job_ids():
        queue.failed_job_registry.requeue(job)


class Worker(rq.SimpleWorker):
    """One that runs in a thread: signals are for the main one."""

    death_penalty_class = rq.timeouts.TimerDeathPenalty

    def _install_signal_handlers(self):
        pass


class Acknowledged(huey.storage.RedisStorage):
    """huey's Redis storage takes a task out of the queue for good, whichever worker it was for. Its interface for storages that wait
    until a task is done (`reserve`, `ack`) takes a few lines: a worker has a list of what it was given."""

    def __init__(self, *args, worker, **options):
        super().__init__(*args, **options)
        # In the slot of the queue: a move across slots has two steps, and a node that dies between them takes the task along.
        self.given = f"{{{self.queue_key}}}.given.{worker}"

    def reserve(self):
        # It has one task at a time: what is there when it asks for another one never reached it, or was not done.
        while self.conn.lmove(self.given, self.queue_key, "RIGHT", "RIGHT"):
            pass
        data = self.conn.blmove(self.queue_key, self.given, self.read_timeout, "RIGHT", "LEFT")
        return data, data, None

    def ack(self, receipt):
        self.conn.lrem(self.given, 1, receipt)


def huey_tasks():
    path = os.path.join(tempfile.mkdtemp(), "done")
    options = {port: {"worker": port, "connection_pool": connect(port).connection_pool} for port in PORTS}
    queues = [huey.Huey("chores", storage_class=Acknowledged, **options[port]) for port in PORTS]
    tasks = [queue.task()(jobs.note) for queue in queues]
    results = [tasks[0](path, number) for number in range(JOBS)]
    stop, errors = threading.Event(), []

    def work(queue):
        """As huey's own consumer does, which wants the main thread for itself."""
        while not stop.is_set():
            try:
                if task := queue.dequeue():
                    queue.execute(task)
                    queue.ack(task)
            except (RedisError, huey.exceptions.HueyException, OSError) as error:
                errors.append(error)

    workers = [threading.Thread(target=work, args=[queue]) for queue in queues]
    with Death():
        [worker.start() for worker in workers]
    missing = lambda: set(range(JOBS)) - set(jobs.noted(path))
    try:
        until(lambda: not missing(), lambda: f"{missing()} were lost, after {errors}")
        equal([result.get(blocking=True, timeout=PATIENCE) for result in results], list(range(JOBS)))
    finally:
        stop.set()
        [worker.join() for worker in workers]
    say(f"{sum(jobs.noted(path).values())} runs, {len(errors)} errors")


def django_sessions():
    """A web server for each node, behind a balancer that takes away those that fail."""
    caches = {
        name: {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://127.0.0.1:{port}/1"}
        for name, port in zip(["default", "second", "third"], PORTS)
    }
    settings.configure(CACHES=caches, SESSION_ENGINE="django.contrib.sessions.backends.cache", SECRET_KEY="x" * 50)
    django.setup()
    from django.contrib.sessions.backends.cache import SessionStore
    from django.core.cache import caches as servers

    def session_at(name, key=None):
        session = SessionStore(key)
        session._cache = servers[name]
        return session

    def read(name, key):
        """Django takes a session that it could not read for one that has ended: then somebody loads the page again."""
        session = session_at(name, key)
        session.get("user")
        return session if session.session_key else None

    def visit(name, key):
        session = until(lambda: read(name, key), lambda: f"session {key} has ended")
        session["visits"] = session.get("visits", 0) + 1
        sure(session.save)

    keys = []
    for number in range(50):
        session = session_at("default")
        session["user"] = number
        session.save()
        keys.append(session.session_key)
    servers["second"].set_many({f"page:{number}": {"body": "x" * number} for number in range(50)}, timeout=600)
    rounds = 0
    with Death():
        for rounds in range(1, 21):
            [visit(["default", "second"][(number + rounds) % 2], key) for number, key in enumerate(keys)]
    for name in caches:
        equal([session_at(name, key).get("user") for key in keys], list(range(50)))
        equal([session_at(name, key).get("visits") for key in keys], [rounds] * 50)
        equal(len(servers[name].get_many([f"page:{number}" for number in range(50)])), 50)
    equal(servers["third"].incr("visits") if servers["second"].add("visits", 1) else None, 2)
    session_at("second", keys[0]).flush()
    equal(session_at("third", keys[0]).get("user"), None)


def locks():
    """Reading, waiting and writing back under a lock: two clients that hold it at once lose a count."""
    names = [f"account:{number}" for number in range(6)]
    entered = dict.fromkeys(names, 0)
    plain = connect(PORTS[0], db=STRICT)
    plain.mset(dict.fromkeys(names, 0))

    def work(port):
        client = connect(port, db=STRICT)
        for turn in range(60):
            name = names[turn % len(names)]
            lock = client.lock(f"lock:{name}", timeout=20, sleep=0.01)
            while True:
                try:
                    lock.acquire()
                    break
                except RedisError:
                    pass
            try:
                balance = int(sure(client.get, name))
                time.sleep(0.001)
                sure(client.set, name, balance + 1)
                entered[name] += 1
            finally:
                try:
                    sure(lock.release, keep=LockError)
                except LockError:
                    # It was released by a try whose answer was lost.
                    pass

    run_while_a_node_dies(work, [*STAYING, *STAYING])
    equal({name: int(plain.get(name)) for name in names}, entered)


def sure(function, *args, keep=()):
    """Does what may be done twice until it is known to be done."""
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            return function(*args)
        except keep:
            raise
        except RedisError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


def watch_loops():
    """What was answered counts once; what was not was done once or not at all."""
    counted = {"{shop}stock": [0] * 4, "{shop}piped": [0] * 4}
    doubtful = {name: [0] * 4 for name in counted}

    def work(port, at):
        client = connect(port, db=STRICT)
        for turn in range(100):
            note(at, "{shop}stock", lambda: client.transaction(lambda pipe: raise_by_one(pipe, "{shop}stock"), "{shop}stock"))
            note(at, "{shop}piped", lambda: piped(client, transaction=turn % 2 == 0))

    def note(at, name, change):
        try:
            change()
            counted[name][at] += 1
        except RedisError:
            doubtful[name][at] += 1

    def piped(client, transaction):
        with client.pipeline(transaction=transaction) as pipe:
            answers = pipe.incr("{shop}piped").expire("{shop}piped", 600).get("{shop}piped").execute()
            assert answers[1] is True and int(answers[2]) >= answers[0], answers

    def raise_by_one(pipe, key):
        value = int(pipe.get(key) or 0)
        pipe.multi()
        pipe.set(key, value + 1)

    run_while_a_node_dies(lambda port, at: work(port, at), [*STAYING, *STAYING], numbered=True)
    for name in counted:
        count, known, unknown = int(sure(connect(PORTS[0], db=STRICT).get, name)), sum(counted[name]), sum(doubtful[name])
        assert known <= count <= known + unknown, (name, count, counted, doubtful)
        say(f"{name}: {unknown} of 400 had an unknown outcome")


def run_while_a_node_dies(work, ports, numbered=False):
    failures = []

    def guarded(*args):
        try:
            work(*args)
        except BaseException as error:
            failures.append(repr(error))

    workers = [threading.Thread(target=guarded, args=[port, at] if numbered else [port]) for at, port in enumerate(ports)]
    with Death():
        [worker.start() for worker in workers]
        [worker.join() for worker in workers]
    equal(failures, [])


def rate_limiter():
    """Nobody gets more than the limit, and all of it can be had, but for what was not answered."""
    for strategy in (limits.strategies.FixedWindowRateLimiter, limits.strategies.MovingWindowRateLimiter):
        allowed, unknown, rate = [0] * 4, [0] * 4, limits.parse("600 per hour")

        def knock(port, at):
            limiter = strategy(limits.storage.storage_from_string(f"redis://127.0.0.1:{port}/{STRICT}"))
            refused = 0
            while refused < 20:
                try:
                    is_allowed = limiter.hit(rate, strategy.__name__, "visitor")
                    allowed[at] += is_allowed
                    refused += not is_allowed
                except RedisError:
                    unknown[at] += 1
                # So many a second that the limit is not reached before the node dies.
                time.sleep(0.01)

        run_while_a_node_dies(knock, [*STAYING, *STAYING], numbered=True)
        assert sum(allowed) <= 600 <= sum(allowed) + sum(unknown), (strategy, allowed, unknown)
        say(f"{strategy.__name__}: {sum(allowed)} let in, {sum(unknown)} unanswered")


def messages():
    """Listeners of nodes that stay hear each message once. The one of the node that dies misses some, and goes on when it is
    back."""
    heard, listeners = {port: [] for port in PORTS}, []
    for port in PORTS:
        listener = connect(port).pubsub(ignore_subscribe_messages=True)
        listener.subscribe(**{"orders": lambda message, port=port: heard[port].append(int(message["data"]))})
        listeners.append(listener.run_in_thread(sleep_time=0.05, exception_handler=lambda *_: time.sleep(0.05)))
    everywhere = {b"orders": len(PORTS)}
    until(lambda: dict(connect(PORTS[0]).pubsub_numsub("orders")) == everywhere, lambda: "not all listen")
    senders, sent = [connect(port) for port in STAYING], 0

    def send():
        nonlocal sent
        senders[sent % len(senders)].publish("orders", sent)
        sent += 1

    with Death() as death:
        while death.thread.is_alive():
            send()
            time.sleep(0.005)
    until(lambda: dict(senders[0].pubsub_numsub("orders")) == everywhere, lambda: "the last one does not listen again")
    back = sent
    [send() for _ in range(30)]
    complete = lambda port: set(range(back, sent)) <= set(heard[port]) and (port == LEAVING or len(heard[port]) >= sent)
    until(lambda: all(map(complete, PORTS)), lambda: {port: len(got) for port, got in heard.items()})
    [listener.stop() for listener in listeners]
    equal([sorted(heard[port]) for port in STAYING], [list(range(sent))] * len(STAYING))
    equal(len(set(heard[LEAVING])), len(heard[LEAVING]))
    say(f"the listener of the node that died heard {len(heard[LEAVING])} of {sent} messages")


# What each needs that not every node has.
CHECKS = [
    ({"evalsha", "blmove", "zadd"}, "rq: every job is done, also while a node dies", rq_jobs),
    ({"evalsha", "blmove", "zadd"}, "huey: every task is done, with its result, also while a node dies", huey_tasks),
    (set(), "Django: sessions and the cache outlive a node", django_sessions),
    ({"evalsha"}, "locks of redis-py exclude each other while a node dies", locks),
    (set(), "WATCH loops and pipelines count exactly while a node dies", watch_loops),
    ({"evalsha", "zadd"}, "a rate limiter lets through what it should while a node dies", rate_limiter),
    (set(), "messages reach the listeners of all nodes once, also while one dies", messages),
]

if __name__ == "__main__":
    main()
