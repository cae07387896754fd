"""rq: diamonds of four jobs. A job is enqueued while those that it depends on finish, two of them side by side. rq settles
these races with WATCH. ../contention.py describes the protocol."""

import logging
import multiprocessing
import os
import sys
import threading
import time

import redis
import rq

PORTS = [int(port) for port in os.environ["PORTS"].split()]
WORKERS = 5


def say(event, detail=""):
    # One write, so that lines of several processes stay whole.
    os.write(1, f"rq {event} {' '.join(str(detail).split())[:1000]}\n".encode())


class Errors(logging.Handler):
    """Workers log their errors instead of raising them."""

    def emit(self, record):
        say("error", f"{record.getMessage()} {record.exc_info[1] if record.exc_info else ''}")


def open_queue(number):
    # A timeout would make redis-py repeat a command on a slow machine.
    return rq.Queue(connection=redis.Redis("127.0.0.1", PORTS[number % len(PORTS)], socket_timeout=None))


def run(name):
    say("ran", name)
    for dependency in rq.get_current_job().fetch_dependencies():
        if dependency.return_value() != dependency.args[0]:
            say("broken", f"job {name} began before its dependency had a result")
    return name


def work(number):
    def end_with_parent():
        multiprocessing.parent_process().join()
        os._exit(0)

    threading.Thread(target=end_with_parent, daemon=True).start()
    queue = open_queue(number)
    # The default worker forks for each job, which leaves little time to contend.
    rq.SimpleWorker([queue], connection=queue.connection).work(logging_level="WARNING")
    say("error", "a worker has quit")


def maintain(queue):
    """A worker that loses a race to enqueue a dependent leaves it to rq's maintenance, which comes every ten minutes."""
    while True:
        time.sleep(0.2)
        queue.ready_job_registry.cleanup()


def give(queue, name, dependencies=None):
    # Results are counted at the end, however long the run takes.
    job = queue.enqueue("rq_dependencies.run", name, depends_on=dependencies, result_ttl=86400)
    say("given", f"{name} 1")
    return job


def produce(jobs):
    logging.getLogger().addHandler(Errors(logging.WARNING))
    for number in range(WORKERS):
        multiprocessing.get_context("fork").Process(target=work, args=[number]).start()
    queues = [open_queue(number) for number in range(len(PORTS))]
    threading.Thread(target=maintain, args=[queues[-1]], daemon=True).start()
    for number in range(jobs):
        if number in (jobs // 4, jobs * 3 // 4):
            say("waiting")
            input()
        queue = queues[number % len(queues)]
        first = give(queue, f"{number}a")
        give(queue, f"{number}d", [give(queue, f"{number}{side}", [first]) for side in "bc"])
    queue = queues[0]
    while queue.finished_job_registry.get_job_count(cleanup=False) < jobs * 4 or unfinished(queue):
        time.sleep(0.05)


def unfinished(queue):
    registries = [queue.started_job_registry, queue.deferred_job_registry, queue.ready_job_registry]
    registered = [job for registry in registries for job in registry.get_job_ids(cleanup=False)]
    return [*queue.get_job_ids(), *queue.intermediate_queue.get_job_ids(), *registered]


def main():
    mode, size = sys.argv[1:]
    try:
        if mode == "list":
            queue = open_queue(0)
            for job in unfinished(queue):
                say("kept", queue.fetch_job(job).args[0])
            for job in queue.finished_job_registry.get_job_ids(cleanup=False):
                say("finished", queue.fetch_job(job).args[0])
        else:
            produce(int(size.partition("=")[2]))
    except Exception as error:  # noqa: BLE001
        say("error", f"{type(error).__name__}: {error}")
    say("done")
    # An ordinary exit would wait for the workers, which wait for this process to end.
    os._exit(0)


if __name__ == "__main__":
    main()
