"""Applications for sentinel.py: `sentinel_python.py redis-py|celery`."""

import contextlib
import os
import ssl
import sys
import threading
import time
from collections.abc import Callable

import redis

PORTS, PASSWORD = os.environ["SENTINELS"].split(), os.environ.get("DATA_PASSWORD")
TRUST = {"ssl_ca_certs": os.environ["AUTHORITY"], "ssl_cert_reqs": ssl.CERT_REQUIRED} if "AUTHORITY" in os.environ else {}
TLS = {"ssl": True, **TRUST} if TRUST else {}
TIMEOUT = {"socket_timeout": 1} if "HANGS" in os.environ else {}
# By default redis-py tries a dead Sentinel for seconds before it asks the next. That works too, but Celery asks many times.
SENTINEL = {"retry": None, "password": os.environ.get("SENTINEL_PASSWORD"), **TLS, **TIMEOUT}


def serve(work: Callable[[str], int], *passing: type[Exception]) -> None:
    for line in sys.stdin:
        while True:
            with contextlib.suppress(redis.RedisError, *passing):
                print(work(line), flush=True)
                break
            time.sleep(0.05)
    os._exit(0)


def redis_py() -> None:
    sentinel = redis.Sentinel([("127.0.0.1", int(port)) for port in PORTS], sentinel_kwargs=SENTINEL)
    client = sentinel.master_for("mymaster", password=PASSWORD, **TLS, **TIMEOUT)
    serve(lambda line: client.set("redis-py", line) and client.info("server")["tcp_port"])


def celery() -> None:
    """A worker, and a thread that sends it tasks. Both the broker and the store of results are found through Sentinel."""
    from celery import Celery
    from kombu.exceptions import OperationalError

    url = ";".join(f"sentinel://:{PASSWORD or ''}@127.0.0.1:{port}" for port in PORTS)
    options = {"master_name": "mymaster", "sentinel_kwargs": SENTINEL}
    app = Celery(broker=url, backend=url)
    app.conf.update(broker_transport_options=options, result_backend_transport_options=options,
                    broker_use_ssl=TRUST, redis_backend_use_ssl=TRUST, worker_redirect_stdouts=False)

    @app.task(lazy=False)
    def task() -> int:
        return app.backend.client.info("server")["tcp_port"]

    threading.Thread(target=serve, args=(lambda _: task.delay().get(disable_sync_subtasks=False), OperationalError)).start()
    app.worker_main(["--quiet", "worker", "--pool", "solo", "--loglevel", "error", "--without-mingle"])


{"redis-py": redis_py, "celery": celery}[sys.argv[1]]()
