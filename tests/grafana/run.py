#!/usr/bin/env python3
"""Checks of the dashboards against the types that Grafana's makers publish for the version that grafana/compose.yaml starts.

    tests/grafana/run.py

TypeScript's compiler judges each as a literal: an option that its panel does not have, a value that there is not, a unit,
colour or calculation that Grafana does not know is an error, and so is what is missing. That it finds such things is seen
from PLANTS. No Grafana runs. Prints a line for each check: `ok NAME` or `not ok NAME: WHY`; the last is `N passed, N failed`.
"""

import json
import pathlib
import re
import shutil
import subprocess
import sys

HERE = pathlib.Path(__file__).resolve().parent
SHIPPED = HERE.parents[1] / "grafana"
sys.path.insert(0, str(HERE.parent / "clients"))
from libraries import install_node, install_once, node_programs  # noqa: E402

PACKAGE = HERE / "package.json"
VERSION = json.loads(PACKAGE.read_text())["dependencies"]["@grafana/schema"]
# Before the text of a dashboard, in its first line: so errors name the lines of the dashboard's own file.
LITERAL = 'import type { Dashboard } from "./dashboard"; export const dashboard: Dashboard = '
OPTIONS = ["--noEmit", "--strict", "--skipLibCheck", "--pretty", "false", "--module", "esnext", "--moduleResolution", "bundler"]

# What must be found in the overview: what it is, what stands there, what is put there instead.
PLANTS = [
    ("an option that is misspelt", '"graphMode"', '"graphmode"'),
    ("an option that another panel has", '"graphMode": "area"', '"graphMode": "area", "tooltip": {"mode": "multi", "sort": "desc"}'),
    ("an option that is missing", '"colorMode": "value", ', ""),
    ("a field's option that is misspelt", '"fillOpacity"', '"fillopacity"'),
    ("a value that there is not", '"mode": "multi"', '"mode": "many"'),
    ("a threshold without its value", '{"color": "red", "value": 1}', '{"color": "red"}'),
    ("a threshold that is a text", '"value": 1}', '"value": "1"}'),
    ("a panel that there is not", '"type": "timeseries"', '"type": "graph"'),
    ("a query's part that is misspelt", '"legendFormat"', '"legend"'),
    ("a variable's part that is misspelt", '"allValue"', '"allvalue"'),
    ("a form that would be altered first", '"schemaVersion": 41', '"schemaVersion": 39'),
    ("an unknown unit", '"unit": "percentunit"', '"unit": "parts"'),
    ("an unknown colour", '"color": "green"', '"color": "grass"'),
    ("an unknown calculation", '"lastNotNull"', '"latest"'),
]


def install():
    """Of Prometheus' plugin the types only: what it takes to run is a hundred times as much."""
    directory = install_node("grafana", PACKAGE)
    archive = directory / f"grafana-prometheus-{VERSION}.tgz"
    install_once("grafana-prometheus", PACKAGE, [
        ["npm", "pack", "--silent", "--pack-destination", directory, f"@grafana/prometheus@{VERSION}"],
        ["tar", "--extract", "--file", archive, "--directory", directory],
    ])
    return directory


def judge(directory, texts):
    """What the compiler says of each text, by its name: lines and errors."""
    judged, node = directory / "judged", node_programs() / "node"
    shutil.rmtree(judged, ignore_errors=True)
    judged.mkdir()
    for name in ("dashboard.ts", "known.cjs"):
        shutil.copy(HERE / name, judged)
    known = subprocess.run([node, "known.cjs"], cwd=judged, check=True, stdout=subprocess.PIPE).stdout
    (judged / "known.ts").write_bytes(known)
    for name, text in texts.items():
        (judged / f"{name}.ts").write_text(LITERAL + text)
    compiler = [node, directory / "node_modules" / ".bin" / "tsc", *OPTIONS]
    said = subprocess.run([*compiler, *(f"{name}.ts" for name in texts)], cwd=judged, text=True, capture_output=True).stdout
    errors = {name: [] for name in texts}
    for name, line, error in re.findall(r"^(.+)\.ts\((\d+),\d+\): error (.*)", said, re.MULTILINE):
        if name not in errors:
            sys.exit(f"the types themselves are wrong: {said}")
        errors[name].append((int(line), error))
    return errors


def missed(overview, errors):
    """Plants that are not what was found, and where they stand."""
    for at, (what, right, _) in enumerate(PLANTS):
        planted = overview[:overview.index(right)].count("\n") + 1
        if {line for line, _ in errors[f"plant-{at}"]} != {planted}:
            yield f"{what}, in line {planted}: {errors[f'plant-{at}']}"


def main():
    boards = {path.stem: path.read_text() for path in sorted((SHIPPED / "dashboards").glob("*.json"))}
    plants = {f"plant-{at}": boards["overview"].replace(right, wrong, 1) for at, (_, right, wrong) in enumerate(PLANTS)}
    errors = judge(install(), boards | plants)
    started = re.search(r"image: grafana/grafana:(\S+)", (SHIPPED / "compose.yaml").read_text())[1]
    checks = {
        "the types are those of the Grafana that is started": started != VERSION and f"{VERSION}, not {started}",
        **{f"{name} is a dashboard": "; ".join(f"line {line}: {error}" for line, error in errors[name]) for name in boards},
        f"{len(PLANTS)} planted errors are found": "; ".join(missed(boards["overview"], errors)),
    }
    for name, why in checks.items():
        print(f"not ok {name}: {why}" if why else f"ok {name}")
    failed = sum(map(bool, checks.values()))
    print(f"{len(checks) - failed} passed, {failed} failed")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
