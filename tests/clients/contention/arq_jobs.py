"""arq: all workers poll the same jobs, and claim each by creating a key under WATCH. The key is deleted when the job ends, so a
worker that is late must notice that it came and went; otherwise it replaces the result with "job expired". ../contention.py
describes the protocol."""

import asyncio
import logging
import os
import sys
import threading

import arq
from arq.connections import RedisSettings

PORTS = [int(port) for port in os.environ["PORTS"].split()]
WORKERS = 5


def say(event, detail=""):
    # One write, so that lines of several threads stay whole.
    os.write(1, f"arq {event} {' '.join(str(detail).split())[:1000]}\n".encode())


class Errors(logging.Handler):
    """Workers log their errors instead of raising them."""

    def emit(self, record):
        say("error", record.getMessage())


def settings(number):
    return RedisSettings("127.0.0.1", PORTS[number % len(PORTS)], conn_timeout=60)


async def run(_, name):
    say("ran", name)
    return name


async def distant(port):
    """Returns the port of a relay that delays each transaction, as a busy host or a slow network would."""

    async def copy(source, target):
        while data := await source.read(65536):
            if b"MULTI" in data:
                await asyncio.sleep(0.1)
            target.write(data)
        target.close()

    async def relay(from_client, to_client):
        from_server, to_server = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(from_client, to_server), copy(from_server, to_client))

    server = await asyncio.start_server(relay, "127.0.0.1", 0)
    return server.sockets[0].getsockname()[1]


async def work(number):
    address = settings(number)
    if number < 2:
        address.port = await distant(address.port)
    # By default a worker polls twice a second, which leaves little time to contend.
    await arq.Worker([run], redis_settings=address, poll_delay=0.05, handle_signals=False).async_run()


async def produce(jobs):
    logging.getLogger().addHandler(Errors(logging.WARNING))
    for number in range(WORKERS):
        threading.Thread(target=asyncio.run, args=[work(number)], daemon=True).start()
    pools = [await arq.create_pool(settings(number)) for number in range(len(PORTS))]
    for number in range(jobs):
        if number in (jobs // 4, jobs * 3 // 4):
            say("waiting")
            input()
        name = f"job-{number}"
        if await pools[number % len(pools)].enqueue_job("run", name, _job_id=name):
            say("given", f"{name} 1")
        else:
            # arq reports a lost connection in the same way. This raises an error if the server is gone.
            await pools[number % len(pools)].ping()
            say("broken", f"{name} was refused as a duplicate")
    pool = pools[0]
    while await pool.zcard("arq:queue") or await pool.keys("arq:in-progress:*"):
        await asyncio.sleep(0.05)
    results = {result.job_id: result.result for result in await pool.all_job_results()}
    for name in (f"job-{number}" for number in range(jobs)):
        if results.get(name) != name:
            say("broken", f"the result of {name} is {results.get(name)!r}")


async def list_jobs():
    pool = await arq.create_pool(settings(0))
    for job in await pool.queued_jobs():
        say("kept", job.args[0])
    for result in await pool.all_job_results():
        say("finished" if result.success else "broken", result.job_id)


def main():
    mode, size = sys.argv[1:]
    try:
        asyncio.run(list_jobs() if mode == "list" else produce(int(size.partition("=")[2])))
    except Exception as error:  # noqa: BLE001
        say("error", f"{type(error).__name__}: {error}")
    say("done")
    # An ordinary exit would interrupt the workers, which then log errors.
    os._exit(0)


if __name__ == "__main__":
    main()
