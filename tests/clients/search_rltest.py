"""Runs a file of RediSearch's tests against a running node, and prints what each test found as a line of JSON.

    search_rltest.py PORT FILE [EXPRESSION]

The tests expect RLTest to start a Redis for them. Here they get the node, emptied, and what only tunes Redis is left out.
"""

import contextlib
import importlib
import inspect
import io
import json
import pathlib
import re
import signal
import sys
import unittest

import redis
import RLTest
from RLTest.exists_redis import ExistsRedisEnv

PORT, FILE = int(sys.argv[1]), pathlib.Path(sys.argv[2])
TEST_SECONDS = 120
NOT_OFFERED = re.compile(r"unknown (sub)?command|is not supported(?! on FT.AGGREGATE)|Unknown option", re.IGNORECASE)
# A test can go on after one of these has failed, since they change nothing.
QUERIES = re.compile(r"FT\.(SEARCH|AGGREGATE|HYBRID|EXPLAIN|PROFILE|INFO|SPELLCHECK|TAGVALS)|_FT\.DEBUG (DUMP|.*INFO|.*SUMMARY)")
TUNING = (
    r"(WORKERS|WORKER_THREADS|MT_MODE|MIN_OPERATION_WORKERS|FORK_GC_\w+|GC_POLICY|NOGC|_PRINT_PROFILE_CLOCK|UNION_ITERATOR_HEAP"
    r"|RAW_DOCID_ENCODING|INDEXER_YIELD_EVERY_OPS|MAXDOCTABLESIZE|ENABLE_UNSTABLE_FEATURES)"
)
NEEDLESS = re.compile(
    rf"_FT\.DEBUG GC_|DEBUG (RELOAD|SET-ACTIVE-EXPIRE)|SAVE$|FT\.CONFIG SET {TUNING} |CONFIG SET SEARCH-(ENABLE-UNSTABLE|_INFO)"
)
# A test that reads these is about Redis' insides.
INSIDES = re.compile(rf"FT\.CONFIG GET ({TUNING}|MAXEXPANSIONS)|INFO MODULES|_FT\.DEBUG GC_(?!FORCEINVOKE)")
# Tests that start servers of their own, look into Redis, stop its expiry, or want a query to run out of time.
INTERNAL = re.compile(r"timeout|tls|RDB_load|extension|Garbage|GC|MemAllocated|Underflow|no_lazy_expiration|debug|profile", re.IGNORECASE)


class Stop(BaseException):
    """Ends a test whose state is no longer what it expects. Tests catch every `Exception`."""


class Watch:
    """The last command of the running test, and the test's findings."""

    def __init__(self) -> None:
        self.command, self.error, self.findings, self.checks = "", "", [], 0

    def note(self, outcome: str, text: str) -> None:
        line = next((it.lineno for it in inspect.stack(0) if it.filename == str(FILE)), 0)
        self.findings.append({"outcome": outcome, "line": line, "command": self.command[:400], "text": text[:1200]})

    def fail(self, text: str) -> None:
        if NOT_OFFERED.search(self.error):
            return
        self.note("error" if self.error else "accepted" if is_waiting_for_error() else "different", text)
        if self.findings[-1]["outcome"] != "different" and not QUERIES.match(self.command.upper()) or len(self.findings) > 30:
            raise Stop


watch = Watch()
execute = redis.Redis.execute_command


def is_waiting_for_error() -> bool:
    """Whether the check that has failed wanted an error, or the text of one."""
    frames = inspect.stack(0)
    query = next((it.frame.f_locals["self"] for it in frames if isinstance(it.frame.f_locals.get("self"), RLTest.env.Query)), None)
    if query and any(it.function == "error" for it in frames):
        query.wants_error = True
    # A reply that is not text raises an error in the client.
    wants_error = getattr(query, "wants_error", False) or getattr(query, "errorRaised", False)
    return wants_error or any(it.function in ("assertResponseError", "assertRaises") for it in frames)


def without_legacy(client: redis.Redis, words: tuple) -> tuple:
    """Many old tests write their documents with `FT.ADD`. With a score of 1 and no options, that is `HSET`."""
    upper = [str(it).upper() for it in words[:6]]
    if upper[0] != "FT.ADD" or upper[3:4] not in (["1"], ["1.0"]):
        return words
    if upper[4:6] == ["REPLACE", "FIELDS"]:
        execute(client, "DEL", words[2])
        return ("HMSET", words[2], *words[6:])
    return ("HMSET", words[2], *words[5:]) if upper[4:5] == ["FIELDS"] and not execute(client, "EXISTS", words[2]) else words


def watched(client: redis.Redis, *words: object, **options: object) -> object:
    command = " ".join(map(str, words))
    if INSIDES.match(command.upper()):
        watch.note("not offered", command)
        raise Stop
    if NEEDLESS.match(command.upper()):
        return "DONE" if "GC_FORCEINVOKE" in command else "OK"
    watch.command, watch.error = command, ""
    try:
        sent = without_legacy(client, words)
        reply = execute(client, *sent, **options)
        return reply if sent is words else "OK"
    except redis.ResponseError as error:
        watch.error = str(error)
        if NOT_OFFERED.search(watch.error):
            watch.note("not offered", watch.error)
            if not QUERIES.match(command.upper()):
                raise Stop from error
        raise


class NodeRunner(ExistsRedisEnv):
    def __init__(self, env: RLTest.Env) -> None:
        super().__init__(f"127.0.0.1:{PORT}", useTLS=False, decodeResponses=env.decodeResponses)
        self.protocol = env.protocol
        settings = " ".join(word for module in env.moduleArgs or [] for word in module)
        dialect = re.search(r"DEFAULT_DIALECT (\d)", settings)
        if env.useSlaves or env.password or re.sub(rf"\b({TUNING}|TIMEOUT|ON_TIMEOUT|DEFAULT_DIALECT)( \S+)?", "", settings).strip():
            raise unittest.SkipTest
        self.flush()
        self.getConnection().execute_command("FT.CONFIG", "SET", "DEFAULT_DIALECT", dialect[1] if dialect else 1)
        self.getConnection().execute_command("FT.CONFIG", "SET", "DEFAULT_SCORER", "BM25STD")

    def getConnection(self, shardId: int = 1) -> redis.Redis:
        return redis.Redis(self.host, self.port, decode_responses=self.decodeResponses, protocol=self.protocol)

    def dumpAndReload(self, *_: object, **__: object) -> None:
        pass


def check(_: RLTest.Env, text: str, holds: bool, depth: int = 0, message: object = None) -> None:
    watch.checks += 1
    if not holds:
        watch.fail(text)


def skip(*_: object, **__: object) -> None:
    raise unittest.SkipTest


def time_out(*_: object) -> None:
    watch.note("different", "the test does not end")
    raise Stop


def call(test: object) -> object:
    if set_up := getattr(getattr(test, "__self__", None), "setUp", None):
        set_up()
    return test(RLTest.Env()) if inspect.signature(test).parameters else test()


def run(name: str, test: object) -> object:
    """Returns what the test returns."""
    global watch
    watch, result = Watch(), None
    signal.signal(signal.SIGALRM, time_out)
    signal.alarm(TEST_SECONDS)
    with contextlib.redirect_stdout(io.StringIO()), contextlib.suppress(Stop):
        try:
            result = call(test)
        except unittest.SkipTest:
            watch.checks = 0
        except Exception as error:  # noqa: BLE001 - whatever a test raises is its finding
            watch.fail(repr(error))
    signal.alarm(0)
    if watch.checks or watch.findings:
        print(json.dumps({"name": f"{FILE.stem}:{name}", "findings": watch.findings}), flush=True)
    return result


def main() -> None:
    sys.path.insert(0, str(FILE.parent))
    redis.Redis.execute_command = watched
    RLTest.Env.getEnvByName, RLTest.Env._assertion = lambda env: NodeRunner(env), check
    # RLTest takes settings only for a module, and the tests would ask a Redis that they start for its version.
    RLTest.Defaults.module, RLTest.Defaults.curr_test_name = ["search"], FILE.stem
    common = importlib.import_module("common")
    common.downloadFile, common.server_ver = skip, common.version.parse("8.8.0")
    common.server_version_is_at_least = lambda wanted: common.version.parse(wanted) <= common.server_ver
    common.config_cmd, common.module_version_at_least = lambda: "FT.CONFIG", lambda *_: True
    common.module_ver_filter, common.MAX_DIALECT = lambda *_: True, 4
    wanted = re.compile(sys.argv[3] if len(sys.argv) > 3 else "")
    for name, test in vars(importlib.import_module(FILE.stem)).copy().items():
        if not (name.lower().startswith("test") and callable(test) and wanted.search(name)) or INTERNAL.search(name):
            continue
        instance = run(name, test)
        for method in dir(instance) if inspect.isclass(test) and instance else []:
            if method.lower().startswith("test") and not INTERNAL.search(method):
                run(f"{name}.{method}", getattr(instance, method))


if __name__ == "__main__":
    main()
