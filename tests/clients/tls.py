"""redis-py, redis-cli, the program's own subcommands and (by tls.mjs) the libraries of Node.js against `redynamo local --tls`:
as an ACL user, with and without a certificate, plain and as a cluster.

    tls.py NODE BINARY
"""

import json
import shlex
import ssl
import subprocess
import sys
import tempfile
import urllib.request

import nodes
import redis
from checks import check, equal, raises

NODE, BINARY = sys.argv[1:]


def output(*words):
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, timeout=60, env=nodes.clean_environment())
    return (done.stdout + done.stderr).strip()


def as_user(kind, port, options):
    client = kind(host="127.0.0.1", port=port, ssl=True, username="app", password="pw", **options)
    for n in range(20):
        client.set(f"app:{n}", n)
        equal(client.get(f"app:{n}"), b"%d" % n)
    raises(redis.exceptions.NoPermissionError, "key", client.get, "other")
    client.close()


def manages_users(admin):
    admin.acl_setuser("app", enabled=True, passwords=["+pw"], keys=["app:*"], categories=["+@all"])
    equal(admin.acl_getuser("app")["keys"], ["~app:*"])
    raises(redis.AuthenticationError, "invalid", admin.auth, "wrong", "app")
    equal(admin.acl_log()[0]["reason"], "auth")


def subcommands(flags, port):
    login = [*flags, "--user", "app", "--pass", "pw"]
    equal(output(BINARY, "ping", *flags), "+PONG")
    equal(output(BINARY, "wait", *login), "")
    equal(len(json.loads(output(BINARY, "status", "--json", *login))["nodes"]), 3)
    assert "ok    all nodes answer" in output(BINARY, "doctor", *login)
    assert "pass --tls" in output(BINARY, "status", "-p", port)


def metrics(url, authority):
    https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=authority))
    page = urllib.request.build_opener(urllib.request.ProxyHandler({}), https).open(url).read()
    assert b"\nredynamo_unencrypted_links 0\n" in page


def check_all(advice, port, files):
    words = shlex.split(advice, comments=True)
    anonymous = {"ssl_ca_certs": f"{files}/ca.crt"}
    certified = {**anonymous, "ssl_certfile": f"{files}/local.crt", "ssl_keyfile": f"{files}/local.key"}
    admins = [redis.Redis("127.0.0.1", port + n, ssl=True, **certified) for n in range(3)]
    check("the redis-cli line that is printed works", lambda: equal(output(*words, "ping"), "PONG"))
    check("redis-py manages users", manages_users, admins[0])
    check("subcommands", subcommands, words[1:], port)
    check("metrics", metrics, advice.split()[-1], f"{files}/ca.crt")
    for required, options in [("yes", certified), ("no", anonymous)]:
        for admin in admins:
            admin.config_set("tls-auth-clients", required)
        check(f"redis-py, certificate: {required}", as_user, redis.Redis, port + 1, options)
        check(f"redis-py as a cluster, certificate: {required}", as_user, redis.RedisCluster, port + 3, options)
        subprocess.run([NODE, "tls.mjs", str(port), str(port + 3), files, required], check=True, stdin=subprocess.DEVNULL)


def main():
    port = nodes.free_base(6)
    with tempfile.TemporaryDirectory() as directory:
        words = [BINARY, "local", "3", "--tls", "--port", str(port), "--cluster-port", str(port + 3), "--dir", directory]
        local = nodes.Server(words, log=f"{directory}/log", env=nodes.clean_environment())
        try:
            check_all(local.await_log(r"\n(  redis-cli.*)\n")[1], port, f"{directory}/tls")
        finally:
            assert local.stop() is not None, "it does not stop"


main()
