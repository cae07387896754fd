"""The life of two releases. Each step goes on from the one before; `follow` types a section of the manual."""

import contextlib
import functools
import json
import pathlib
import re
import socket
import ssl
import threading
import time
import urllib.error
from collections.abc import Iterator

import certificates
from control_plane import NAMESPACE, shell, until
from kubelet import DNS_LAG, Kubelet, Pod
from values import CHART, pattern, refused

DOMAIN = "default.svc.cluster.local"
KEYS = [f"key:{number}" for number in range(500)]
INSTALL = f"helm install --set dnsCacheSeconds={DNS_LAG}"
MONITORS = "/apis/monitoring.coreos.com/v1/servicemonitors"


def sections() -> dict[str, list[tuple[str, str]]]:
    """The commands of the manual with what they show, by heading."""
    found = {}
    for section in pathlib.Path("docs/kubernetes.md").read_text().split("\n## "):
        if commands := re.findall(r"^\$ (.*?)\n(.*?)(?=^\$ |^```)", section, re.MULTILINE | re.DOTALL):
            found[section.partition("\n")[0]] = commands
    return found


class Release:
    def __init__(self, kubelet: Kubelet, release: str) -> None:
        self.kubelet, self.api, self.name = kubelet, kubelet.api, f"{release}-redynamo"
        self.upgrade = f"helm upgrade {release} {CHART} --reset-then-reuse-values"
        self.service, self.secret = f"{self.name}.{DOMAIN}", self.name
        self.tls: ssl.SSLContext | None = None
        self.unread = sections()

    def follow(self, heading: str) -> None:
        for command, expected in self.unread.pop(heading):
            if found := re.fullmatch(r"kubectl exec (\S+) -- (.*)", command):
                shown = until(command, functools.partial(self.kubelet.pods[found[1]].execute, found[2]))
            else:
                line = command.replace("helm install", INSTALL)
                shown = shell(line.replace("certificates/", f"{self.kubelet.directory}/certificates/"))
            assert re.fullmatch(pattern(expected.strip()), shown.strip(), re.DOTALL), f"`{command}` shows {shown}"

    def pod(self, number: int) -> Pod:
        return self.kubelet.pods[f"{self.name}-{number}"]

    def exchange(self, host: str, port: int, request: str, address: str = "") -> str:
        connection = socket.create_connection((address or until(host, lambda: self.kubelet.addresses.get(host)), port), 2)
        connection.settimeout(30)
        with self.tls.wrap_socket(connection, server_hostname=host) if self.tls else connection as stream:
            stream.sendall(request.encode())
            return stream.makefile().read()

    def ask(self, command: str, host: str = "", port: int = 0) -> list[str]:
        """The values of a reply; by default through the Service."""
        request = f"AUTH {self.kubelet.secret(self.secret)['password']}\r\n{command}\r\nQUIT\r\n"
        lines = self.exchange(host or self.service, port or (6380 if self.tls else 6379), request).splitlines()
        if len(lines) < 3:
            raise ConnectionError(lines)
        return [line for line in lines[1:-1] if not line.startswith(("*", "$"))]

    def layout(self) -> dict:
        return json.loads(until("a layout", lambda: self.pod(0).execute("redynamo layout --json")))

    def settles(self, count: int) -> None:
        """Waits until so many pods run, and these are the members and own data."""
        def is_rolled_out() -> bool:
            found = self.api.call(f"/apis/apps/v1/namespaces/default/statefulsets/{self.name}")
            counts = {found["status"].get(name) for name in ("replicas", "readyReplicas", "updatedReplicas")}
            return counts == {count} and found["status"]["observedGeneration"] == found["metadata"]["generation"]

        def all_own() -> bool:
            layout = self.layout()
            owners = sorted((node["node"], node["live"] and node["owned"] > 0) for node in layout["nodes"])
            return not layout["change"] and owners == [(self.pod(number).name, True) for number in range(count)]

        until("all pods are ready", lambda: is_rolled_out() and all(self.pod(number).is_ready for number in range(count)))
        until("the pods are the members", all_own)
        self.pod(0).execute("redynamo wait 300")
        until("the Service answers", lambda: self.ask("PING") == ["+PONG"])

    def fill(self) -> None:
        until("the first write", lambda: self.ask("MSET " + " ".join(f"{key} {key}" for key in KEYS)) == ["+OK"])

    def holds_all(self, count: int) -> None:
        self.settles(count)
        assert until("an answer", lambda: self.ask("MGET " + " ".join(KEYS))) == KEYS

    @contextlib.contextmanager
    def under_load(self) -> Iterator[None]:
        """A client of the Service may have to connect again, but no write is refused or lost."""
        replies, done = {}, threading.Event()

        def write() -> None:
            while not done.wait(0.1):
                key = f"load:{time.time_ns()}"
                with contextlib.suppress(OSError):
                    (replies[key],) = self.ask(f"SET {key} 1")

        writer = threading.Thread(target=write, daemon=True)
        writer.start()
        yield
        done.set()
        writer.join()
        assert set(replies.values()) == {"+OK"}, {key: reply for key, reply in replies.items() if reply != "+OK"}
        for keys in (list(replies)[at:at + 1000] for at in range(0, len(replies), 1000)):
            assert self.ask("EXISTS " + " ".join(keys)) == [f":{len(keys)}"]

    def break_pod(self, number: int) -> None:
        self.kubelet.broken.add(self.pod(number).name)
        self.pod(number).process.kill()
        until("the pod is not ready", lambda: not self.pod(number).is_ready)

    def may_evict(self, number: int) -> bool:
        name = self.pod(number).name
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        try:
            return bool(self.api.call(f"{NAMESPACE}/pods/{name}/eviction?dryRun=All", "POST", eviction))
        except urllib.error.HTTPError as error:
            assert error.code == 429
            return False


def starts_cold_in_three_zones(shop: Release) -> None:
    shell("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    shop.follow("Install")
    shop.fill()
    shop.holds_all(3)
    assert sorted(node["zone"] for node in shop.layout()["nodes"]) == ["a", "b", "c"]
    assert shop.exchange(shop.service, 6379, "GET a\r\nQUIT\r\n").startswith("-NOAUTH")
    assert shop.ask("CONFIG GET maxmemory")[1] == str(768 << 20)


def sentinel_names_a_pod(shop: Release) -> None:
    host, port = shop.ask("SENTINEL get-master-addr-by-name mymaster", port=26379)
    assert port == "26879"
    assert shop.ask("GET key:1", host, int(port)) == ["key:1"]


def wrong_changes_touch_no_pod(shop: Release) -> None:
    before = [shop.pod(number).process for number in range(3)]
    shell("kubectl create secret generic junk --from-literal tls.crt=a --from-literal tls.key=a --from-literal ca.crt=a")
    for values, expected in {
        "config.maxclient=5": "Correct 'config' ... Did you mean 'maxclients'",
        "config.user='a on +nosuchcommand'": "Correct 'config' ... Unknown command",
        "serviceAccount.name=missing": "no ServiceAccount missing: create it",
        "nodes=1": "does not shrink to one node: keep",
        "storage.size=20Gi": "storage ... cannot change: keep ...10Gi",
        "existingSecret=missing": "no Secret missing with the key password: create it",
        "tls.mode=required,tls.existingSecret=junk": "tls.mode cannot change in one step, ... optional first",
        "tls.mode=optional,tls.existingSecret=junk": "Correct 'config' or the Secrets, .../tls/",
    }.items():
        refused(f"{shop.upgrade} --set {values}", expected)
    assert [process.poll() for process in before] == [None] * 3


def grows_and_shrinks_and_grows_onto_former_volumes(shop: Release) -> None:
    before = [shop.pod(number).process for number in range(3)]
    with shop.under_load():
        shop.follow("Grow")
        shop.holds_all(5)
        shop.follow("Shrink")
        shop.holds_all(3)
        shell(f"{shop.upgrade} --set nodes=4")
        shop.holds_all(4)
    assert [process.poll() for process in before] == [None] * 3


def shrinks_by_rollback_but_not_while_a_member_is_down(shop: Release) -> None:
    three_nodes = json.loads(shell("helm status shop -o json"))["version"] - 1
    shell(f"kubectl scale statefulset {shop.name} --replicas 3; kubectl wait --for delete --timeout 5m pod/{shop.name}-3")
    until("a member is down", lambda: not all(node["live"] for node in shop.layout()["nodes"]))
    refused(f"{shop.upgrade} --set nodes=3", f"these are down: {shop.name}-3. Start them")
    shell(f"kubectl scale statefulset {shop.name} --replicas 4")
    shop.holds_all(4)
    assert len(list(shop.pod(3).volumes["data"].glob("left-*"))) == 1, "only the node that had left is set aside"
    shell(f"helm rollback shop {three_nodes} --force-conflicts")
    shop.holds_all(3)


def upgrades_node_by_node(shop: Release) -> None:
    before, secret = [shop.pod(number) for number in range(3)], shop.kubelet.secret(shop.secret)
    with shop.under_load():
        shop.follow("Upgrade or change settings")
        shop.holds_all(3)
    assert [pod.exit_codes for pod in before] == [[0]] * 3
    assert shop.ask("CONFIG GET appendfsync")[1] == "always"
    assert shop.kubelet.secret(shop.secret) == secret


def beside_a_dead_pod_the_service_answers_and_no_other_stops(shop: Release) -> None:
    until("the budget allows an eviction", lambda: shop.may_evict(1))
    shop.break_pod(0)
    until("the Service avoids the dead pod", lambda: all(shop.ask("SET a b") == ["+OK"] for _ in range(30)))
    until("the budget forbids an eviction", lambda: not shop.may_evict(1))
    leaving, log = shop.pod(2), shop.api.logs / f"{shop.name}-2.log"
    # Each round of the preStop script sends a PING without a password.
    rounds = log.read_text().count("-NOAUTH")
    with shop.under_load():
        shell(f"kubectl delete pod {leaving.name} --wait=false")
        until("the pod stops, or keeps waiting", lambda: leaving.exit_codes or log.read_text().count("-NOAUTH") > rounds + 5)
        assert not leaving.exit_codes, "a second node has stopped"
        shop.kubelet.broken.clear()
        until("the pod stops", lambda: leaving.exit_codes == [0])
        shop.holds_all(3)


def the_first_pod_loses_its_volume(shop: Release) -> None:
    before = shop.pod(0).volumes["data"]
    with shop.under_load():
        shop.follow("Replace a volume")
        until("another volume", lambda: shop.pod(0).volumes["data"] != before)
        shop.holds_all(3)


def all_pods_die_and_return_at_new_addresses(shop: Release) -> None:
    for number in (1, 2):
        shop.break_pod(number)
    until("a pod that cannot serve is not ready", lambda: not shop.pod(0).is_ready)
    shop.break_pod(0)
    refused(f"{shop.upgrade} --set nodes=1", "No node answers, ... when the cluster is up")
    before = [shop.pod(number) for number in range(3)]
    # kubectl's own wait can hang when a new pod takes the name at once.
    shell("kubectl delete pods -l app.kubernetes.io/component=node --wait=false")
    until("all pods are new", lambda: all(shop.pod(number) not in before for number in range(3)))
    shop.kubelet.broken.clear()
    shop.holds_all(3)


def the_service_monitor_leads_to_all_metrics(shop: Release) -> None:
    """Does with it what the Prometheus Operator would."""
    (monitor,) = (it["spec"] for it in shop.api.call(MONITORS)["items"])
    (endpoint,) = monitor["endpoints"]
    selector = ",".join(map("=".join, monitor["selector"]["matchLabels"].items()))
    parts = shop.api.call(f"/apis/discovery.k8s.io/v1/endpointslices?labelSelector={selector}")["items"]
    assert {part["metadata"]["labels"][monitor["jobLabel"]] for part in parts} == {"redynamo"}
    targets = [(it["addresses"][0], port["port"]) for part in parts for it in part["endpoints"] or []
               for port in part["ports"] if port["name"] == endpoint["port"]]
    assert len(targets) == 3 and endpoint.get("scheme") == (shop.tls and "https")
    for address, port in targets:
        name = endpoint.get("tlsConfig", {}).get("serverName", "")
        assert "\nredynamo_node_info{" in shop.exchange(name, port, f"GET {endpoint['path']} HTTP/1.0\r\n\r\n", address)


def the_alerts_select_only_their_release(shop: Release) -> None:
    (spec,) = (it["spec"] for it in shop.api.call(MONITORS.replace("servicemonitors", "prometheusrules"))["items"])
    rules, file = spec["groups"][0]["rules"], shop.kubelet.directory / "rules.json"
    shipped = pathlib.Path("grafana/prometheus/alerts.yml").read_text()
    assert [rule["alert"] for rule in rules] == re.findall(r"- alert: (\w+)", shipped)
    for rule in rules:
        assert rule["expr"].count("{") == rule["expr"].count(f'namespace="default", service="{shop.name}-nodes"') > 0, rule
        assert shop.pod(0).execute(rule["annotations"]["runbook"]).startswith("# Redynamo")
    file.write_text(json.dumps(spec))
    shell(f"promtool check rules {file}")


def gets_a_service_monitor_and_alerts(shop: Release) -> None:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in ("ServiceMonitor", "PrometheusRule"):
        shop.api.call("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "POST", {
            "metadata": {"name": f"{kind.lower()}s.monitoring.coreos.com"},
            "spec": {"group": "monitoring.coreos.com", "names": {"kind": kind, "plural": f"{kind.lower()}s"},
                     "scope": "Namespaced", "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}]},
        })
    until("the kinds are known", lambda: shell("kubectl api-resources").count("monitoring.coreos.com/v1") == 2)
    shop.follow("Metrics")
    the_service_monitor_leads_to_all_metrics(shop)
    the_alerts_select_only_their_release(shop)


def gets_a_network_policy(shop: Release) -> None:
    """No network plugin enforces it here, so this works out which ports it opens to pods with certain labels."""
    def selects(peer: dict, labels: dict[str, str]) -> bool:
        return peer["podSelector"]["matchLabels"].items() <= labels.items()

    def open_ports(labels: dict[str, str]) -> set[str]:
        rules = [it for it in policy["ingress"] if not it.get("from") or any(selects(peer, labels) for peer in it["from"])]
        return {port["name"] for port in shop.pod(0).container["ports"] for rule in rules
                if "ports" not in rule or port["containerPort"] in [it["port"] for it in rule["ports"]]}

    shop.follow("Network policy")
    (policy,) = (it["spec"] for it in shop.api.call("/apis/networking.k8s.io/v1/networkpolicies")["items"])
    node = shop.pod(0).metadata["labels"]
    job = next(pod for name, pod in shop.kubelet.pods.items() if "-change-" in name).metadata["labels"]
    assert selects(policy, node)
    assert open_ports(node) == open_ports(job) == {"redis", "sentinel", "sentinel-data", "peer", "admin"}
    assert open_ports({"app": "web"}) == {"redis", "sentinel", "sentinel-data"}
    assert open_ports({"app.kubernetes.io/name": "prometheus"}) == {"admin"}
    assert open_ports(node | {"app.kubernetes.io/instance": "other"}) == set()


def changes_over_to_tls(shop: Release) -> None:
    files = certificates.issue(shop.kubelet.directory / "certificates", f"DNS:{shop.service}", f"DNS:*.{shop.name}-nodes.{DOMAIN}")
    with shop.under_load():
        shop.follow("TLS")
        shop.holds_all(3)
    shop.tls = ssl.create_default_context(cafile=files / "ca.crt")
    with shop.under_load():
        shell(f"{shop.upgrade} --set tls.mode=required")
        shop.holds_all(3)
    assert [shop.ask(f"CONFIG GET {name}")[1] for name in ("port", "tls-cluster")] == ["0", "yes"]
    sentinel_names_a_pod(shop)
    the_service_monitor_leads_to_all_metrics(shop)


def data_and_password_outlast_the_release(shop: Release) -> None:
    before, secret = [shop.pod(number) for number in (1, 2)], shop.kubelet.secret(shop.secret)
    # The other two must not wait for this one.
    shop.break_pod(0)
    shop.follow("Uninstall")
    until("the nodes stop", lambda: all(pod.exit_codes == [0] for pod in before))
    shop.kubelet.broken.clear()
    shell(f"{INSTALL} shop {CHART} --set image.repository=redynamo,tls.mode=required,tls.existingSecret=shop-tls")
    shop.holds_all(3)
    assert shop.kubelet.secret(shop.secret) == secret
    assert not shop.unread, f"sections of the manual that no step has typed: {list(shop.unread)}"
    shell("helm uninstall shop")


def one_node_with_own_secrets_grows_and_gets_a_new_password(shop: Release) -> None:
    own, directory = Release(shop.kubelet, "own"), shop.kubelet.directory
    files = certificates.issue(directory / "own", f"DNS:{own.service}")
    own.secret, own.tls = "own", ssl.create_default_context(cafile=files / "ca.crt")
    own.tls.load_cert_chain(files / "tls.crt", files / "tls.key")
    machines = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["machine-6", "machine-7"]}
    (directory / "own.json").write_text(json.dumps({
        "nodes": 1, "image": {"repository": "redynamo", "pullSecrets": [{"name": "registry"}]}, "existingSecret": "own",
        "tls": {"mode": "required", "existingSecret": "own", "clientCertificates": True}, "spread": {"machines": "preferred"},
        "config": {"hint-limit": 50000000, "read-leases": False, "backup-schedule": "0 3 * * *",
                   "user": ["a on nopass", "b on >hush$(SET)"]},
        "serviceAccount": {"create": True, "annotations": {"role": "backups"}},
        "affinity": {"nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": [machines]}]}}},
        "podLabels": {"a": "b"}, "tolerations": [{"operator": "Exists"}], "extraEnv": [{"name": "REDYNAMO_TIMEOUT", "value": "77"}],
        "extraVolumes": [{"name": "more", "emptyDir": {}}], "extraVolumeMounts": [{"name": "more", "mountPath": "/more"}],
    }))
    shell(f"""kubectl label nodes --all topology.kubernetes.io/zone-
              kubectl create secret generic own --from-file {files} --from-literal={{password,cluster-secret,sentinel-password}}=x \
                  --from-literal=backup-s3-{{access,secret}}-key=hush
              {INSTALL} own {CHART} --values {directory}/own.json""")
    own.settles(1)
    own.fill()
    names = ("hint-limit", "read-leases", "backup-schedule", "timeout", "zone", "tls-auth-clients")
    assert [own.ask(f"CONFIG GET {name}")[1] for name in names] == ["50000000", "no", "0 3 * * *", "77", "default", "yes"]
    assert own.ask("ACL USERS") == ["a", "b", "default"]
    assert own.exchange(own.service, 26379, "ROLE\r\nQUIT\r\n").startswith("-NOAUTH")
    assert own.ask("AUTH b hush$(SET)") == ["+OK"]
    assert own.pod(0).variables["REDYNAMO_BACKUP_S3_SECRET_KEY"] == "hush"
    assert "hush" not in shell("kubectl get pods,statefulsets,jobs -o json")
    account = own.api.call(f"{NAMESPACE}/serviceaccounts/{own.pod(0).spec['serviceAccountName']}")
    assert account["metadata"]["annotations"]["role"] == "backups"
    shell(f"{own.upgrade} --set 'config.user=b on >changed'")
    until("the pod has the changed user", lambda: own.ask("AUTH b changed") == ["+OK"])
    shell(f"{own.upgrade} --set nodes=3")
    own.holds_all(3)
    assert {own.pod(number).spec["nodeName"] for number in range(3)} == set(machines["values"])
    shell(f"""kubectl patch secret own --patch '{{"stringData": {{"password": "new"}}}}'
              kubectl rollout restart statefulset {own.name}""")
    own.holds_all(3)


STEPS = [
    starts_cold_in_three_zones,
    sentinel_names_a_pod,
    wrong_changes_touch_no_pod,
    grows_and_shrinks_and_grows_onto_former_volumes,
    shrinks_by_rollback_but_not_while_a_member_is_down,
    upgrades_node_by_node,
    beside_a_dead_pod_the_service_answers_and_no_other_stops,
    the_first_pod_loses_its_volume,
    all_pods_die_and_return_at_new_addresses,
    gets_a_service_monitor_and_alerts,
    gets_a_network_policy,
    changes_over_to_tls,
    data_and_password_outlast_the_release,
    one_node_with_own_secrets_grows_and_gets_a_new_password,
]
