"""Stands in for the kubelets and the cluster's DNS, so that no container engine is needed.

A pod is a network namespace with an address that no pod had before. Its commands run as its user, in a root directory that has
only what the chart needs of the image. Limits of resources are not enforced.
"""

import base64
import contextlib
import http.server
import itertools
import math
import pathlib
import re
import shlex
import shutil
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request
from typing import Any

from control_plane import HOST, NAMESPACE, ControlPlane, shell

# Spreading over machines alone would seldom use all zones.
ZONES = "aaaabbcc"
# For so many seconds a name still leads to the former address, as with a DNS cache.
DNS_LAG = 3


def expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\$|\$\((\w+)\)", lambda found: variables.get(found[1], found[0]) if found[1] else "$", text)


class Kubelet:
    def __init__(self, api: ControlPlane, directory: pathlib.Path, binary: pathlib.Path) -> None:
        self.api, self.directory, self.image = api, directory, directory / "image"
        self.pods: dict[str, Pod] = {}
        self.addresses: dict[str, str] = {}
        # Pods that are not restarted, as if their machine were broken.
        self.broken: set[str] = set()
        self.make_image(binary)
        room = {"cpu": "8", "memory": "32Gi", "pods": "20"}
        status = {"capacity": room, "addresses": [{"type": "InternalIP", "address": HOST}],
                  "daemonEndpoints": {"kubeletEndpoint": {"Port": self.serve_logs()}}}
        for number, zone in enumerate(ZONES):
            labels = {"kubernetes.io/hostname": f"machine-{number}", "topology.kubernetes.io/zone": zone}
            api.call("/api/v1/nodes", "POST", {"metadata": {"name": f"machine-{number}", "labels": labels}, "status": status})
        for number in range(12):
            volume = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"],
                      "hostPath": {"path": f"{directory}/volume-{number}"}}
            api.call("/api/v1/persistentvolumes", "POST", {"metadata": {"name": f"volume-{number}"}, "spec": volume})
        for loop in (self.watch_pods, self.watch_names):
            threading.Thread(target=loop, daemon=True).start()

    def make_image(self, binary: pathlib.Path) -> None:
        for name in ("bin", "etc", "dev", "proc"):
            (self.image / name).mkdir(parents=True)
        for name in ("sh", "mv", "sleep", "redynamo"):
            program = shutil.copy(binary if name == "redynamo" else shutil.which(name), self.image / "bin" / name)
            shell(f"ldd {program} | grep -o '/[^ ]*' | xargs -r cp --parents -t {self.image}")
        (self.image / "dev/null").touch()

    def serve_logs(self) -> int:
        logs = self.api.logs

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response_only(200)
                self.end_headers()
                self.wfile.write((logs / f"{self.path.split('/')[3]}.log").read_bytes())

        server, tls = http.server.HTTPServer((HOST, 0), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.api.keys / "tls.crt", self.api.keys / "tls.key")
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return server.server_port

    def watch_pods(self) -> None:
        numbers = itertools.count(2)
        while True:
            for found in self.api.call(f"{NAMESPACE}/pods")["items"]:
                metadata, name = found["metadata"], found["metadata"]["name"]
                if "nodeName" not in found["spec"]:
                    continue
                if name not in self.pods or self.pods[name].metadata["uid"] != metadata["uid"]:
                    self.pods[name] = Pod(self, found, next(numbers))
                    threading.Thread(target=self.pods[name].run, daemon=True).start()
                if "deletionTimestamp" in metadata:
                    pod = self.pods[name]
                    pod.deadline = min(pod.deadline, time.monotonic() + metadata["deletionGracePeriodSeconds"])
                    pod.deleted.set()
            time.sleep(0.5)

    def watch_names(self) -> None:
        while True:
            services = self.api.call(f"{NAMESPACE}/services")["items"]
            names = {it["metadata"]["name"]: it["spec"]["clusterIP"] for it in services if it["spec"]["clusterIP"] != "None"}
            for part in self.api.call("/apis/discovery.k8s.io/v1/endpointslices")["items"]:
                service = part["metadata"]["labels"]["kubernetes.io/service-name"]
                for endpoint in part["endpoints"] or []:
                    if "hostname" in endpoint and endpoint["conditions"]["ready"]:
                        names[f"{endpoint['hostname']}.{service}"] = endpoint["addresses"][0]
            time.sleep(DNS_LAG)
            self.addresses = {f"{name}.default.svc.cluster.local": address for name, address in names.items()}
            (self.image / "etc/new").write_text("".join(f"{address} {name}\n" for name, address in self.addresses.items()))
            (self.image / "etc/new").replace(self.image / "etc/hosts")

    def secret(self, name: str) -> dict[str, str]:
        found = self.api.call(f"{NAMESPACE}/secrets?fieldSelector=metadata.name={name}")["items"]
        return {key: base64.b64decode(value).decode() for secret in found for key, value in secret["data"].items()}


class Pod:
    def __init__(self, kubelet: Kubelet, pod: dict[str, Any], number: int) -> None:
        self.kubelet, self.api, self.metadata, self.spec = kubelet, kubelet.api, pod["metadata"], pod["spec"]
        self.name, self.network, self.address = self.metadata["name"], f"pod{number}", f"10.244.0.{number}"
        (self.container,) = self.spec["containers"]
        self.deleted, self.deadline = threading.Event(), math.inf
        self.is_ready = False
        self.process: subprocess.Popen | None = None
        self.exit_codes: list[int] = []
        self.variables: dict[str, str] = {}
        self.volumes = {volume["name"]: self.provide(volume) for volume in self.spec["volumes"]}

    def provide(self, volume: dict[str, Any]) -> pathlib.Path:
        path = self.kubelet.directory / f"{self.network}-{volume['name']}"
        if claim := volume.get("persistentVolumeClaim"):
            path = path.with_name(self.api.call(f"{NAMESPACE}/persistentvolumeclaims/{claim['claimName']}")["spec"]["volumeName"])
        shell(f"install -d -m 2775 -g {self.spec['securityContext']['fsGroup']} {path}")
        if "secret" in volume:
            for key, value in self.kubelet.secret(volume["secret"]["secretName"]).items():
                (path / key).write_text(value)
        return path

    def read_variables(self, container: dict[str, Any]) -> dict[str, str]:
        fields = {f"metadata.{key}": value for key, value in self.metadata.items()}
        fields |= {f"metadata.labels['{key}']": value for key, value in self.metadata["labels"].items()}
        variables: dict[str, str] = {}
        for variable in container["env"]:
            name, source = variable["name"], variable.get("valueFrom", {})
            if "fieldRef" in source:
                variables[name] = fields.get(source["fieldRef"]["fieldPath"], "")
            elif reference := source.get("secretKeyRef"):
                secret = self.kubelet.secret(reference["name"])
                if reference["key"] in secret or not reference["optional"]:
                    variables[name] = secret[reference["key"]]
            else:
                variables[name] = expand(variable["value"], variables)
        return variables

    def inside(self, container: dict[str, Any], words: list[str]) -> str:
        """The shell line that runs a command in a container. `ip netns exec` keeps the mounts private."""
        root, user = self.kubelet.image, "{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"])
        mounts = {"/proc": "/proc", "/dev/null": "/dev/null"}
        mounts |= {mount["mountPath"]: self.volumes[mount["name"]] for mount in container["volumeMounts"]}
        script = "".join(f"mount --mkdir --bind {source} {root}{target}; " for target, source in mounts.items())
        variables = [f"{name}={value}" for name, value in self.variables.items()]
        return shlex.join(["exec", "ip", "netns", "exec", self.network, "sh", "-ec", script + 'exec "$@"', "sh", "env", "-i",
                           "PATH=/bin", *variables, shutil.which("chroot"), f"--userspec={user}", str(root), *words])

    def execute(self, line: str) -> str:
        return shell(self.inside(self.container, shlex.split(line)))

    def spawn(self, container: dict[str, Any], words: list[str]) -> subprocess.Popen:
        with open(self.api.logs / f"{self.name}.log", "ab") as log:
            return subprocess.Popen(self.inside(container, words), shell=True, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def start(self, container: dict[str, Any]) -> subprocess.Popen:
        self.variables = self.read_variables(container)
        return self.spawn(container, [expand(word, self.variables) for word in container["command"] + container.get("args", [])])

    def run(self) -> None:
        net = self.network
        shell(f"""ip netns add {net}; ip link add {net} up type veth peer name eth0 netns {net}
                  ip address add {HOST} peer {self.address} dev {net}; ip -n {net} address add {self.address} peer {HOST} dev eth0
                  ip -n {net} link set lo up; ip -n {net} link set eth0 up; ip -n {net} route add default via {HOST}""")
        self.report("Pending")
        for container in self.spec.get("initContainers", []):
            assert self.start(container).wait() == 0, f"{self.name}: {container['name']} fails"
        if self.spec["restartPolicy"] == "Never":
            self.report("Failed" if self.start(self.container).wait() else "Succeeded")
        else:
            while not self.deleted.wait(0.1 + 2 * len(self.exit_codes)):
                if self.name not in self.kubelet.broken:
                    self.run_container()
        shell(f"ip link delete {net}; ip netns delete {net}")
        self.deleted.wait()
        self.change("", "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}})

    def run_container(self) -> None:
        self.process = self.start(self.container)
        self.report("Running")
        self.probe()
        if self.process.poll() is None:
            self.wait_or_kill(self.spawn(self.container, self.container["lifecycle"]["preStop"]["exec"]["command"]))
            self.process.terminate()
            self.wait_or_kill(self.process)
        self.report("Running")
        self.exit_codes.append(self.process.wait())

    def wait_or_kill(self, process: subprocess.Popen) -> None:
        while process.poll() is None and self.process.poll() is None and time.monotonic() < self.deadline:
            time.sleep(0.1)
        process.kill()

    def probe(self) -> None:
        """Returns when the container has ended, or is to."""
        failures = {"startupProbe": 0}
        for second in itertools.count():
            if self.deleted.wait(1) or self.process.poll() is not None:
                return
            for kind in [kind for kind in failures if second % self.container[kind]["periodSeconds"] == 0]:
                passes = self.passes(self.container[kind])
                failures[kind] = 0 if passes else failures[kind] + 1
                has_failed = failures[kind] >= self.container[kind]["failureThreshold"]
                assert kind == "readinessProbe" or not has_failed, f"{self.name} fails its {kind}"
                if kind == "startupProbe" and passes:
                    failures = {"livenessProbe": 0, "readinessProbe": 0}
                elif kind == "readinessProbe" and (has_failed if self.is_ready else passes):
                    self.report("Running", passes)

    def passes(self, probe: dict[str, Any]) -> bool:
        get, tls = probe["httpGet"], ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # As the kubelet, it checks no certificate.
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        (port,) = (port["containerPort"] for port in self.container["ports"] if port["name"] == get["port"])
        url = f"{get['scheme']}://{self.address}:{port}{get['path']}"
        with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=probe["timeoutSeconds"], context=tls):
            return True
        return False

    def report(self, phase: str, is_ready: bool = False) -> None:
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": time.strftime("%FT%TZ", time.gmtime())}
        status = {"phase": phase, "podIP": self.address, "podIPs": [{"ip": self.address}], "conditions": [ready]}
        self.change("/status", "PATCH", {"metadata": {"uid": self.metadata["uid"]}, "status": status})
        self.is_ready = is_ready

    def change(self, part: str, method: str, body: dict[str, Any]) -> None:
        try:
            self.api.call(f"{NAMESPACE}/pods/{self.name}{part}", method, body)
        except urllib.error.HTTPError as error:
            # The pod is gone, or another one has its name.
            if error.code not in (404, 409):
                raise
