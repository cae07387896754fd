"""What needs only Helm: the chart's version, its secrets, and that each wrong value gets one line with cause and cure."""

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
    "prometheusRule.enabled=true": "set serviceMonitor.enabled too",
    "prometheusRule.without={RedynamoNode}": "RedynamoNode, which is no alert",
    "serviceAccount.annotations.a=b": "would do nothing: set serviceAccount.create",
    "networkPolicy.clientsFrom[0].ipBlock.cidr=10.0.0.0/8": "would keep nobody out",
    "config.maxmemory=1gb": "config.maxmemory 1gb does not fit into memory, which is 1Gi",
    "config.MaxMemory=1100M": "does not fit into memory",
    "config.maxmemory=4000000000": "does not fit into memory",
}


def pattern(expected: str) -> str:
    return ".*".join(map(re.escape, expected.split("...")))


def refused(line: str, expected: str) -> None:
    said = shell(line, fails=True)
    assert re.search(pattern(expected), said), f"`{line}` says {said}"


def secrets_are_in_no_pod() -> None:
    table = "".join(file.read_text() for file in pathlib.Path("src/config").glob("*.rs"))
    concealed = set(re.findall(r'\("([a-z0-9-]+)",[^\n]*\s*\.concealed\(\)', table))
    assert "backup-s3-secret-key" in concealed
    for name in concealed | {"user"}:
        rendered = shell(f"{TEMPLATE} --set config.{name}=hush || true")
        assert "hush" not in rendered and re.search("--include /concealed|is a secret: put it", rendered), name


def takes_the_values_of_0_3_0() -> None:
    """`helm upgrade --reuse-values` lacks the values that were added since."""
    absent = "affinity=null,serviceAccount=null,networkPolicy=null,prometheusRule=null"
    line = f"{TEMPLATE} --set existingSecret=own"
    assert shell(f"{line} --set {absent}") == shell(line)


def check() -> None:
    version = re.search(r'^version = "(.*)"', pathlib.Path("Cargo.toml").read_text(), re.MULTILINE)[1]
    assert f"\nversion: {version}\nappVersion: {version}\n" in pathlib.Path(CHART, "Chart.yaml").read_text()
    shell(f"helm lint --strict {CHART} --set image.repository=redynamo")
    for value, expected in WRONG.items():
        refused(f"{TEMPLATE} --set {value}", expected)
    refused(TEMPLATE.replace("shop", "s" * 44), "the release's name ... up to 43")
    for name in re.findall(r"^(\w+):", pathlib.Path(CHART, "values.yaml").read_text(), re.MULTILINE):
        refused(f"{TEMPLATE} --set '{name}=?'", f'{name} is "?": use')
    shell(f"{TEMPLATE} --set config.maxmemory=1g")
    secrets_are_in_no_pod()
    takes_the_values_of_0_3_0()
