"""A real Kubernetes control plane on loopback: etcd, the API server and the controller manager."""

import json
import os
import secrets
import socket
import ssl
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from support import WAIT_SECONDS, background, eventually, run

TOOLS = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"), "wharf-ci")
RELEASE = os.environ.get("WHARF_KUBERNETES", "1.34")
PROGRAMS = TOOLS / f"kubernetes-{RELEASE}/bin"
CONTROLLERS = "statefulset,disruption,endpointslice,serviceaccount,pvc-protection"
NAMESPACE = "wharf"
CORE = f"/api/v1/namespaces/{NAMESPACE}"

Object = dict[str, Any]


def install() -> None:
    if not all((PROGRAMS / name).exists() for name in ("etcd", "kube-apiserver", "kubectl")):
        packages = ["etcd", f"kubernetes-server={RELEASE}", f"kubernetes-client={RELEASE}"]
        run(["micromamba", "create", "-qy", "-p", PROGRAMS.parent, "--override-channels", "-cconda-forge", *packages])


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


class ControlPlane:
    def __init__(self, stack: ExitStack, files: Path) -> None:
        def start(program: str, flags: dict[str, object]) -> None:
            arguments = [f"--{name}={value}" for name, value in flags.items()]
            stack.enter_context(background([PROGRAMS / program, *arguments], files / f"{program}.log", self.env))

        files.mkdir()
        port, *etcd_ports = free_ports(3)
        etcd, peer = (f"http://127.0.0.1:{one}" for one in etcd_ports)
        self.url, self.token = f"https://127.0.0.1:{port}", secrets.token_hex()
        # Nothing else is inherited, so kubectl cannot reach the developer's own cluster.
        self.env = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "HOME": str(files), "KUBECONFIG": f"{files}/config"}
        key, certificate = files / "key", files / "certificate"
        self.ca = files / "ca"
        request = "openssl req -x509 -newkey rsa:2048 -nodes"
        run(f"{request} -subj /CN=ca -addext keyUsage=keyCertSign -keyout ca.key -out ca".split(), cwd=files)
        server = "-subj /CN=test -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
        run(f"{request} {server} -CA ca -CAkey ca.key -keyout {key} -out {certificate}".split(), cwd=files)
        (files / "tokens").write_text(f"{self.token},test,1,system:masters\n")
        self.kubectl(f"config set-cluster test --server={self.url} --certificate-authority={self.ca}")
        self.kubectl(f"config set-credentials test --token={self.token}")
        self.kubectl(f"config set-context test --cluster=test --user=test --namespace={NAMESPACE}")
        self.kubectl("config use-context test")
        https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.ca))
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)

        start(
            "etcd",
            {
                "data-dir": files / "etcd",
                "listen-client-urls": etcd,
                "advertise-client-urls": etcd,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": f"default={peer}",
            },
        )
        start(
            "kube-apiserver",
            {
                "etcd-servers": etcd,
                "bind-address": "127.0.0.1",
                "advertise-address": "127.0.0.1",
                "secure-port": port,
                "endpoint-reconciler-type": "none",
                "tls-cert-file": certificate,
                "tls-private-key-file": key,
                "token-auth-file": files / "tokens",
                "service-account-key-file": key,
                "service-account-signing-key-file": key,
                "service-account-issuer": self.url,
                "service-account-jwks-uri": f"{self.url}/openid/v1/jwks",
                "authorization-mode": "RBAC",
            },
        )
        eventually(lambda: not self.request("/api/v1/namespaces/default"))
        start(
            "kube-controller-manager",
            {"kubeconfig": files / "config", "secure-port": 0, "leader-elect": "false", "controllers": CONTROLLERS},
        )

    def kubectl(self, arguments: str) -> str:
        return run(["kubectl", *arguments.split()], self.env)

    def request(self, path: str, method: str = "GET", body: Object | None = None) -> Object:
        """Calls the API directly, which costs far less than kubectl."""
        content = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content}
        request = urllib.request.Request(self.url + path, json.dumps(body).encode() if body else None, headers)
        request.method = method
        with self.opener.open(request, timeout=WAIT_SECONDS) as response:
            return dict(json.load(response))

    def by_name(self, path: str) -> dict[str, Object]:
        return {one["metadata"]["name"]: one for one in self.request(path)["items"]}

    def pod_uids(self) -> dict[str, str]:
        """The pods that are not being deleted."""
        pods = (pod["metadata"] for pod in self.by_name(f"{CORE}/pods").values())
        return {pod["name"]: pod["uid"] for pod in pods if "deletionTimestamp" not in pod}
