"""What needs only Helm: the chart's version, and that each wrong value gets one line with cause and cure."""

import pathlib
import re

from control_plane import shell

CHART = "packaging/helm/redynamo"
TEMPLATE = f"helm template shop {CHART} --set image.repository=redynamo"
WRONG = {
    "nodes=2": "nodes is 2: use 1, or 3 and more",
    "nodes=0": "nodes is 0: use 1",
    "nodes=three": 'nodes is "three": use 1',
    "replicas=3": "replicas is no value of this chart: use one of ... nodes",
    "tls.enabled=true": "tls.enabled is no value of this chart: use one of ... mode",
    "tls=true": "tls is true: use a map with ... mode",
    "storage=null": "storage is null: use a map with className, size",
    "image.repository=": "image.repository ... name the repository",
    "image.repository=redynamo:1": "image.repository ... without a tag",
    "memory=1GB": 'memory is "1GB": use ... 2Gi',
    "memory=64Mi": "memory is 64Mi, ... use 256Mi",
    "podLabels.tier=1": "podLabels ... in quotes",
    "tls.mode=required": "needs a certificate: set tls.existingSecret",
    "tls.existingSecret=a": "tls.mode is none, ... set tls.mode to required",
    "config.port=1": "config.port is decided by the chart: remove it",
    "config.requirepass=a": "config.requirepass is a secret: put it into existingSecret",
    "serviceMonitor.enabled=true": "needs the Prometheus Operator: install it",
}


def pattern(expected: str) -> str:
    return ".*".join(map(re.escape, expected.split("...")))


def refused(line: str, expected: str) -> None:
    said = shell(line, fails=True)
    assert re.search(pattern(expected), said), f"`{line}` says {said}"


def check() -> None:
    version = re.search(r'^version = "(.*)"', pathlib.Path("Cargo.toml").read_text(), re.MULTILINE)[1]
    assert f"\nversion: {version}\nappVersion: {version}\n" in pathlib.Path(CHART, "Chart.yaml").read_text()
    shell(f"helm lint --strict {CHART} --set image.repository=redynamo")
    for value, expected in WRONG.items():
        refused(f"{TEMPLATE} --set {value}", expected)
    refused(TEMPLATE.replace("shop", "s" * 44), "the release's name ... up to 43")
    for name in re.findall(r"^(\w+):", pathlib.Path(CHART, "values.yaml").read_text(), re.MULTILINE):
        refused(f"{TEMPLATE} --set '{name}=?'", f'{name} is "?": use')
