"""Kubernetes' own programs, all but the kubelet. They run in the test's network namespace, which has no way out."""

import json
import os
import pathlib
import secrets
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Callable
from typing import Any

import certificates

HOST = "10.244.0.1"
API = f"https://{HOST}:6443"
NAMESPACE = "/api/v1/namespaces/default"
# More than any step takes on a busy machine.
PATIENCE = 300
CONTROLLERS = ("statefulset,job,endpointslice,disruption,garbagecollector,serviceaccount,root-ca-cert-publisher,"
               "persistentvolume-binder,pvc-protection")


def shell(line: str, fails: bool = False) -> str:
    done = subprocess.run(["bash", "-ec", line], text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    if (done.returncode != 0) != fails:
        raise ChildProcessError(f"`{line}` ends with {done.returncode}: {done.stdout}")
    return done.stdout


def until(what: str, holds: Callable[[], Any]) -> Any:
    deadline, result = time.monotonic() + PATIENCE, None
    while time.monotonic() < deadline:
        try:
            if result := holds():
                return result
        except OSError as error:
            result = error
        time.sleep(0.5)
    raise AssertionError(f"never: {what} ({result})")


class ControlPlane:
    def __init__(self, directory: pathlib.Path, logs: pathlib.Path) -> None:
        self.logs, self.token = logs, secrets.token_hex()
        shell(f"""ip link set lo up; ip link add name nowhere type bridge; ip address add {HOST}/32 dev nowhere
                  ip link set nowhere up; ip route add default dev nowhere; echo 1 >/proc/sys/net/ipv4/ip_forward""")
        self.keys = keys = certificates.issue(directory / "keys", f"IP:{HOST}")
        self.tls = ssl.create_default_context(cafile=keys / "ca.crt")
        (keys / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        os.environ["KUBECONFIG"] = config = str(keys / "config")
        shell(f"""kubectl config set-cluster test --server {API} --certificate-authority {keys}/ca.crt
                  kubectl config set-credentials test --token {self.token}
                  kubectl config set-context test --cluster test --user test; kubectl config use-context test""")
        self.start(f"etcd --data-dir {directory}/etcd --unsafe-no-fsync")
        self.start(f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address {HOST} --advertise-address {HOST}
            --tls-cert-file {keys}/tls.crt --tls-private-key-file {keys}/tls.key --token-auth-file {keys}/tokens
            --service-account-key-file {keys}/tls.crt --service-account-signing-key-file {keys}/tls.key
            --service-account-issuer {API} --service-cluster-ip-range 10.96.0.0/24
            --disable-admission-plugins TaintNodesByCondition --feature-gates PodTopologyLabelsAdmission=true""")
        until("the API server is up", lambda: self.call(f"{NAMESPACE}/services/kubernetes"))
        alone = f"--kubeconfig {config} --leader-elect=false --secure-port 0"
        self.start(f"kube-controller-manager {alone} --controllers {CONTROLLERS}")
        self.start(f"kube-scheduler {alone}")
        # The zeros keep it from changing settings of the whole machine.
        self.start(f"""kube-proxy --kubeconfig {config} --hostname-override machine-0 --proxy-mode iptables --oom-score-adj 0
            --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0""")

    def start(self, line: str) -> None:
        words = line.split()
        with open(self.logs / f"{words[0]}.log", "ab") as log:
            subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def call(self, path: str, method: str = "GET", body: Any = None) -> Any:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        request = urllib.request.Request(API + path, body and json.dumps(body).encode(), headers, method=method)
        with urllib.request.urlopen(request, timeout=PATIENCE, context=self.tls) as response:
            return json.load(response)
