#!/usr/bin/env python3
"""Runs the search tests of redis-py and the tests of redis-om, redisvl and langgraph-checkpoint-redis against nodes.

    tests/clients/search_suites.py [SUITE ...] [--binary target/release/redynamo] [--nodes 1 3] [-k EXPRESSION]

A test that fails with "is not supported" or "unknown command" needs something that is not offered, and is counted apart.
Any other failure fails the run. Tests that need API keys, pretrained models or further servers are left out.

LangGraph's tests come from git: LANGGRAPH_REDIS_GIT names another place to clone from. PYTEST_ADDOPTS passes options to pytest.
Some tests connect to fixed ports and made-up hosts, so everything runs in a network namespace of its own, which needs root.
"""

import argparse
import collections
import os
import pathlib
import re
import subprocess
import sys
import xml.etree.ElementTree as xml

import libraries
import nodes
from redis_py_suite import PORT, running

DIRECTORY = libraries.INSTALLED / "search-suites"
REQUIREMENTS = libraries.HERE / "requirements-search.txt"
LANGGRAPH_GIT = os.environ.get("LANGGRAPH_REDIS_GIT", "https://github.com/redis-developer/langgraph-redis")
URL = f"redis://localhost:{PORT}"
# One of LangGraph's tests saves 5,000 checkpoints, and cannot end once it is interrupted.
TEST_SECONDS = 600
PACKAGES = {"redis-py": "redis", "redis-om": "redis-om", "redisvl": "redisvl", "langgraph": "langgraph-checkpoint-redis"}
SELECTIONS = {
    "redis-py": [
        "tests/test_search.py", f"--redis-url={URL}/0", f"--redis-mod-url={URL}/0",
        # Results are never partial here.
        "--deselect=tests/test_search.py::TestHybridSearch::test_hybrid_search_query_with_timeout",
        # It wants syntax errors for two queries that have a meaning here. The prefix also leaves out test_dialect_config.
        "--deselect=tests/test_search.py::TestConfig::test_dialect",
    ],
    # The tests of the command line want a server at another port.
    "redis-om": ["tests_sync", "--ignore=tests_sync/test_cli_migrate.py"],
    "redisvl": [
        "tests/integration", "-m", "not requires_api_keys and not requires_hf and not requires_cluster",
        *(f"--ignore-glob=*/test_{name}*" for name in ("mcp", "langcache", "ollama", "rerankers", "vectorizers")),
    ],
    "langgraph": ["tests", "-m", "not requires_api_keys and not sentinel"],
}
# From LangGraph's lock file. With later versions, some of its tests fail before they reach a server.
LANGGRAPH_LOCKED = [
    "redisvl==0.15.0", "redis==6.4.0", "langchain==1.3.13", "langchain-core==1.4.9", "langchain-protocol==0.0.18",
    "langgraph==1.2.9", "langgraph-checkpoint==4.1.1", "langgraph-prebuilt==1.1.0", "langgraph-sdk==0.4.2",
]
NOT_OFFERED = re.compile(r"unknown command(?: '[^']*')?|[^:\n]*is not supported")
# Not every test that needs a model is marked.
NEEDS_MODEL = re.compile(r"requires the sentence-transformers|No module named '(sentence_transformers|langchain_openai)'")


def install(suite: str, python: pathlib.Path) -> None:
    """Fetches the source of the version that is installed, since wheels have no tests."""
    package, source = PACKAGES[suite], DIRECTORY / suite
    version = dict(re.findall(r"(\S+)==(\S+)", REQUIREMENTS.read_text()))[package]
    commands: list[list[nodes.AnyPath]] = [["rm", "-rf", source], ["mkdir", "-p", source]]
    if suite == "langgraph":
        commands += [
            ["git", "-c", "advice.detachedHead=false", "clone", "--quiet", "--branch", version, LANGGRAPH_GIT, source],
            [python, "-m", "pip", "install", "--quiet", "--no-deps", "--target", source / "locked", *LANGGRAPH_LOCKED],
        ]
    else:
        download = [python, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", package]
        commands += [
            [*download, "--dest", DIRECTORY, f"{package}=={version}"],
            ["tar", "-xf", DIRECTORY / f"{package.replace('-', '_')}-{version}.tar.gz", "--strip-components=1", "-C", source],
        ]
    if suite == "redis-om":
        # The blocking tests import a helper from the asynchronous ones, which are not distributed.
        commands += [["ln", "-s", "tests_sync", source / "tests"]]
    libraries.install_once(f"search-suite-{suite}", REQUIREMENTS, commands)


def run_tests(suite: str, python: pathlib.Path, expression: str, report: pathlib.Path) -> None:
    words = [
        "-m", "pytest", "-p", "search_plugin", "-q", "--tb=short", f"--timeout={TEST_SECONDS}", f"--junitxml={report}",
        "--continue-on-collection-errors", "-k", expression, *SELECTIONS[suite],
    ]
    # Some tests call a paid service as soon as they find its key.
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_API_KEY")}
    environment |= {"PYTHONPATH": f"{libraries.HERE}:{DIRECTORY / suite / 'locked'}", "NODE_URL": URL}
    # LangGraph tests what happens when no URL is given.
    if suite != "langgraph":
        environment |= {"REDIS_URL": URL, "REDIS_OM_URL": f"{URL}?decode_responses=True"}
    report.unlink(missing_ok=True)
    with open(report.with_suffix(".log"), "wb") as log:
        code = subprocess.call([python, *words], cwd=DIRECTORY / suite, env=environment, stdout=log, stderr=log)
    # 5 means that no test was selected.
    if code not in (0, 1, 5) or not report.exists():
        sys.exit(f"pytest ended with {code}: see {log.name}")


def classify(problem: xml.Element) -> tuple[str, str]:
    message = problem.get("message", "")
    if NEEDS_MODEL.search(message):
        return "skipped", "needs a pretrained model"
    # A test may hide the refusal behind another error, raised while it handles the first.
    causes = re.findall(r"^E +redis.exceptions.ResponseError: (.*)", problem.text or "", re.MULTILINE)
    if problem.tag != "skipped" and (refusal := NOT_OFFERED.search("\n".join([message, *causes]))):
        return "not offered", refusal[0].strip()
    return "skipped" if problem.tag == "skipped" else "failed", " ".join(message.split())[:200]


def results(report: pathlib.Path) -> dict[str, tuple[str, str]]:
    """The outcome of each test and its reason. The first problem counts, since a teardown often fails because of it."""
    found: dict[str, tuple[str, str]] = {}
    for case in xml.parse(report).iter("testcase"):
        problems = (classify(it) for it in case if it.tag in ("error", "failure", "skipped"))
        found.setdefault(f"{case.get('classname')}::{case.get('name')}", next(problems, ("passed", "")))
    return found


def summarize(title: str, found: dict[str, tuple[str, str]]) -> collections.Counter[str]:
    # Reasons for skipping are shown because some tests skip when the server returns an error.
    for (outcome, why), count in sorted(collections.Counter(found.values()).items()):
        if outcome in ("skipped", "not offered"):
            print(f"    {count} {outcome}: {why}")
    for name, (outcome, why) in found.items():
        if outcome == "failed":
            print(f"    FAILED {name}: {why}")
    counts = collections.Counter(outcome for outcome, _ in found.values())
    tally = ", ".join(f"{counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped"))
    print(f"{title}: {tally}, {counts['not offered']} need something that is not offered", flush=True)
    return counts


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("suites", nargs="*", default=list(PACKAGES))
    parser.add_argument("--binary", default=str(libraries.INSTALLED.parent / "release" / "redynamo"))
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3])
    parser.add_argument("-k", dest="expression", default="")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.suites) - set(PACKAGES):
        sys.exit(f"no suite is called {', '.join(sorted(unknown))}; there are {', '.join(PACKAGES)}")
    python = libraries.install_search()
    if not options.isolated:
        for suite in options.suites:
            install(suite, python)
        unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        os.execvp("unshare", [*unshare, sys.executable, *sys.argv, "--isolated"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    total: collections.Counter[str] = collections.Counter()
    for count in options.nodes:
        for suite in options.suites:
            report = DIRECTORY / f"{suite}-{count}.xml"
            with running(nodes.Node, os.path.abspath(options.binary), count, DIRECTORY / f"{suite}-{count}-nodes.log"):
                # Otherwise a node without search would pass, with every test counted apart.
                if nodes.ask(PORT, "FT._LIST").startswith(b"-"):
                    print("    FAILED: the node refuses FT._LIST")
                    total["failed"] += 1
                run_tests(suite, python, options.expression, report)
            total += summarize(f"{suite}, {count} node(s)", results(report))
    print(f"The logs are in {DIRECTORY}")
    sys.exit(1 if total["failed"] or not total["passed"] else 0)


if __name__ == "__main__":
    main()
