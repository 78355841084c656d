#!/usr/bin/env python3
"""Validates deploy/kubernetes, and runs its pods without Kubernetes.

Each pod is a process in its own network namespace and root directory. Its command, environment, user, files and
probes come from the rendered manifests. A hosts file stands in for cluster DNS.

Usage: kubernetes.py BINARY, as root. It installs kubectl with micromamba, or else uses the one on PATH.
"""

import base64
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import blocks
from support import REPOSITORY, WAIT_SECONDS, Command, background, eventually, run

GUIDE = REPOSITORY / "docs/operations/kubernetes.md"
TOOLS = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"), "wharf-ci")
VALIDATOR = "kubernetes-validate==1.37.0"
# The oldest release that labels pods with their ordinal, and the newest that the validator knows.
RELEASES = ("1.28", "1.37")
SUBNET = "10.78.0"
UNAUTHORIZED = 77

Object = dict[str, Any]


def main() -> int:
    if os.geteuid() != 0:
        print("SKIPPED: the pods need root, for network namespaces", file=sys.stderr)
        return 1 if os.environ.get("WHARF_CI") else 0
    with tempfile.TemporaryDirectory(prefix="wharf-kubernetes-") as directory, ExitStack() as stack:
        files = Path(directory)
        image = build_image(Path(sys.argv[1]), files / "image")
        source = shutil.copytree(
            REPOSITORY / "deploy/kubernetes", files / "source", ignore=shutil.ignore_patterns("secrets")
        )
        env = {"PATH": f"{image}/usr/local/bin:{os.environ['PATH']}"}
        (secrets,) = (code for note, code in blocks.of(str(GUIDE)) if ".ci/kubernetes.py" in note)
        run(blocks.typed(secrets), env, source)
        cluster = Cluster(stack, files, image, render(source))
        validate(cluster.objects, files / "rendered.yaml")
        bootstrap(cluster)
        connect(cluster)
        run(blocks.typed(renewal(secrets)), env, source)
        roll(cluster, render(source))
        replace_and_grow(cluster)
    return 0


def renewal(secrets: str) -> str:
    """The guide's `tls init` command, changed to renew the certificate."""
    return secrets.partition("(umask")[0].replace("tls init", "tls issue --node 1")


def build_image(binary: Path, root: Path) -> Path:
    """Creates a root directory that has only the binary and its libraries."""
    libraries = re.findall(r"(/\S+) \(0x", run(["ldd", binary]))
    for source, target in [(binary, "/usr/local/bin/wharf"), *zip(libraries, libraries, strict=True)]:
        inside(root, target).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, inside(root, target))
    (root / "etc").mkdir()
    (root / "etc/nsswitch.conf").write_text("hosts: files\n")
    (root / "etc/hosts").touch()
    return root


def inside(root: Path, path: str) -> Path:
    return root / path.lstrip("/")


def python_tool(name: str) -> Path:
    home = TOOLS / VALIDATOR.replace("==", "-")
    if not (home / "bin/kubernetes-validate").exists():
        run([sys.executable, "-m", "venv", home])
        run([home / "bin/pip", "install", "--quiet", VALIDATOR])
    return home / "bin" / name


def render(source: Path) -> list[Object]:
    kubectl = TOOLS / "kubectl/bin/kubectl"
    if not kubectl.exists() and shutil.which("micromamba"):
        run(["micromamba", "create", "-qy", "-p", TOOLS / "kubectl", "-c", "conda-forge", "kubernetes-client"])
    rendered = run([kubectl if kubectl.exists() else "kubectl", "kustomize", source])
    to_json = "import json, sys, yaml; json.dump(list(yaml.safe_load_all(sys.stdin)), sys.stdout)"
    return list(json.loads(run([python_tool("python"), "-c", to_json], stdin=rendered)))


def validate(objects: list[Object], file: Path) -> None:
    text = "\n---\n".join(json.dumps(one) for one in objects)
    file.write_text(text)
    check: Command = [python_tool("kubernetes-validate"), "--strict"]
    for release in RELEASES:
        report = run([*check, "-k", release, file])
        assert report.count("passed for resource") == len(objects), report
    file.write_text(text.replace("readinessProbe", "readynessProbe"))
    misspelled = subprocess.run([*check, file], capture_output=True, check=False)
    assert misspelled.returncode != 0, "the validator accepts unknown fields"
    print(f"{len(objects)} objects fit the schemas of Kubernetes {' and '.join(RELEASES)}")


class Cluster:
    """The parts of Kubernetes that the pods depend on: a network, DNS, volumes and probes."""

    def __init__(self, stack: ExitStack, files: Path, image: Path, objects: list[Object]) -> None:
        self.stack, self.files, self.image, self.objects = stack, files, image, objects
        self.pods: dict[int, Pod] = {}
        self.started = 0
        self.switch = self.add_namespace("switch")
        run(["ip", "-n", self.switch, "link", "add", "br0", "up", "type", "bridge"])
        run(["ip", "-n", self.switch, "address", "add", f"{SUBNET}.254/24", "dev", "br0"])

    def get(self, kind: str, name: str = "wharf") -> Object:
        (found,) = (one for one in self.objects if (one["kind"], one["metadata"]["name"]) == (kind, name))
        return found

    def add_namespace(self, suffix: str) -> str:
        name = f"wharf-kubernetes-{os.getpid()}-{suffix}"
        run(["ip", "netns", "add", name])
        self.stack.callback(run, ["ip", "netns", "del", name])
        run(["ip", "-n", name, "link", "set", "lo", "up"])
        return name

    def start(self, ordinal: int) -> "Pod":
        """Creates a pod. As in Kubernetes, it gets a new IP address and keeps its volume."""
        self.started += 1
        netns, port, address = self.add_namespace(str(self.started)), f"port{self.started}", f"{SUBNET}.{self.started}"
        run(["ip", "-n", self.switch, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", netns])
        run(["ip", "-n", self.switch, "link", "set", port, "master", "br0", "up"])
        run(["ip", "-n", netns, "address", "add", f"{address}/24", "dev", "eth0"])
        run(["ip", "-n", netns, "link", "set", "eth0", "up"])
        pod = self.pods[ordinal] = Pod(self, ordinal, netns, address)
        self.publish_names()
        eventually(lambda: not pod.passes("livenessProbe") and f"{pod.name} is not live")
        return pod

    def publish_names(self) -> None:
        statefulset = self.get("StatefulSet")
        headless = self.get("Service", statefulset["spec"]["serviceName"])
        suffix = f"{statefulset['metadata']['namespace']}.svc"
        hosts = "".join(
            f"{pod.address} {pod.name}.{headless['metadata']['name']}.{suffix} wharf.{suffix}\n"
            for pod in self.pods.values()
        )
        # Every pod's hosts file is a hard link to this one.
        with (self.image / "etc/hosts").open("r+") as file:
            file.write(hosts)
            file.truncate()

    def wait_ready(self) -> None:
        eventually(lambda: [f"{pod.name} is not ready" for pod in self.pods.values() if not pod.passes()])


class Pod:
    def __init__(self, cluster: Cluster, ordinal: int, netns: str, address: str) -> None:
        statefulset = cluster.get("StatefulSet")
        self.cluster, self.address = cluster, address
        self.name = f"{statefulset['metadata']['name']}-{ordinal}"
        self.root = cluster.files / self.name
        self.spec: Object = statefulset["spec"]["template"]["spec"]
        (self.container,) = self.spec["containers"]
        if not self.root.exists():
            shutil.copytree(cluster.image, self.root, copy_function=os.link)
        for mount in self.container["volumeMounts"]:
            self.mount(mount["name"], inside(self.root, mount["mountPath"]))
        self.env = self.environment(
            {
                "metadata.name": self.name,
                "metadata.namespace": statefulset["metadata"]["namespace"],
                "metadata.labels['apps.kubernetes.io/pod-index']": str(ordinal),
            }
        )
        user = self.spec["securityContext"]
        self.enter: Command = [
            *("nsenter", f"--net=/run/netns/{netns}", "chroot", f"--groups={user['fsGroup']}"),
            *(f"--userspec={user['runAsUser']}:{user['runAsGroup']}", self.root),
        ]
        command = [*self.enter, *self.container["command"], *self.container["args"]]
        self.process = cluster.stack.enter_context(background(command, cluster.files / f"{self.name}.log", self.env))

    def environment(self, fields: dict[str, str]) -> dict[str, str]:
        env = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
        for entry in self.container["env"]:
            if "value" in entry:
                env[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda name: env[name[1]], entry["value"])
            else:
                env[entry["name"]] = fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        return env

    def mount(self, name: str, path: Path) -> None:
        """Fills a volume's directory, with the owners and modes that the kubelet would set."""
        group = self.spec["securityContext"]["fsGroup"]
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, group)
        volume = next((one for one in self.spec["volumes"] if one["name"] == name), None)
        if volume is None:
            claims = self.cluster.get("StatefulSet")["spec"]["volumeClaimTemplates"]
            assert name in [claim["metadata"]["name"] for claim in claims], f"there is no volume {name}"
            path.chmod(0o2775)
            (path / "lost+found").mkdir(mode=0o700, exist_ok=True)
            return
        source = volume.get("secret") or volume["configMap"]
        is_secret = "secret" in volume
        stored = self.cluster.get("Secret" if is_secret else "ConfigMap", source["secretName" if is_secret else "name"])
        for key, value in stored["data"].items():
            (path / key).write_bytes(base64.b64decode(value) if is_secret else value.encode())
            (path / key).chmod(source.get("defaultMode", 0o644))
            os.chown(path / key, 0, group)

    def passes(self, probe: str = "readinessProbe") -> bool:
        """Probes as the kubelet does: from outside the pod, by IP address, without a CA or a token."""
        get = self.container[probe]["httpGet"]
        (port,) = (one["containerPort"] for one in self.container["ports"] if one["name"] == get["port"])
        url = f"{get.get('scheme', 'HTTP').lower()}://{self.address}:{port}{get['path']}"
        curl = ["curl", "--fail", "--insecure", "--noproxy", "*", "-m", str(self.container[probe]["timeoutSeconds"])]
        command = ["nsenter", f"--net=/run/netns/{self.cluster.switch}", *curl, url]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def attempt(self, arguments: str, **env: str) -> subprocess.CompletedProcess[bytes]:
        """`kubectl exec`. An empty value removes a variable."""
        env = {name: value for name, value in (self.env | env).items() if value}
        command = [*self.enter, "wharf", *arguments.split()]
        return subprocess.run(command, env=env, capture_output=True, timeout=WAIT_SECONDS, check=False)

    def wharf(self, arguments: str, **env: str) -> bytes:
        done = self.attempt(arguments, **env)
        assert done.returncode == 0, f"wharf {arguments} in {self.name}: {(done.stdout + done.stderr).decode()}"
        return done.stdout

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(self.spec["terminationGracePeriodSeconds"]) == 0, f"{self.name} did not stop cleanly"


def bootstrap(cluster: Cluster) -> None:
    spec = cluster.get("StatefulSet")["spec"]
    headless = cluster.get("Service", spec["serviceName"])["spec"]
    labels = spec["template"]["metadata"]["labels"].items()
    selectors = [headless["selector"], cluster.get("Service")["spec"]["selector"], spec["selector"]["matchLabels"]]
    selectors.append(cluster.get("PodDisruptionBudget")["spec"]["selector"]["matchLabels"])
    assert all(selector.items() <= labels for selector in selectors), "a selector does not match the pods"

    first, *others = range(spec["ordinals"]["start"], spec["ordinals"]["start"] + spec["replicas"])
    assert not cluster.start(first).passes(), "a pod is ready without a quorum"
    assert spec["podManagementPolicy"] == "Parallel", "the other pods would never start"
    assert headless["clusterIP"] == "None" and headless["publishNotReadyAddresses"], "the pods would never resolve"
    for ordinal in others:
        cluster.start(ordinal)
    cluster.wait_ready()
    cluster.pods[first].wharf("cluster status")
    print("the pods form a cluster and pass their probes")


def connect(cluster: Cluster) -> None:
    pod = cluster.pods[1]
    (port,) = cluster.get("Service")["spec"]["ports"]
    pod.wharf("queue create orders/new")
    token = pod.wharf("token create shop --allow submit:orders/*").decode().strip()
    # The service's name resolves to the first pod, so make another pod the leader.
    pod.wharf("cluster transfer --to 2")
    client = {"WHARF_ADDR": f"wharf.wharf.svc:{port['port']}", "WHARF_TOKEN_FILE": ""}
    pod.wharf("submit orders/new --id first hello", **client, WHARF_TOKEN=token)
    assert pod.attempt("submit orders/new anonymous", **client).returncode == UNAUTHORIZED
    plaintext = pod.attempt("queue list --timeout 2s", **client, WHARF_CA="")
    assert plaintext.returncode != 0 and b"TLS" in plaintext.stderr, plaintext
    backup = cluster.files / "wharf.backup"
    backup.write_bytes(pod.wharf("backup create -"))
    run([cluster.image / "usr/local/bin/wharf", "backup", "verify", backup])
    print("clients need TLS and a token, and a backup streams out of a pod")


def roll(cluster: Cluster, renewed: list[Object]) -> None:
    """Rolls out a renewed certificate, and the guide's first step for adding nodes."""
    before = cluster.get("StatefulSet")
    cluster.objects = renewed
    assert cluster.get("StatefulSet") != before, "a new certificate would not restart the pods"
    (container,) = cluster.get("StatefulSet")["spec"]["template"]["spec"]["containers"]
    join = {"name": "WHARF_CLUSTER_JOIN", "value": "true"}
    container["env"] = [join if entry["name"] == "WHARF_CLUSTER_NODES" else entry for entry in container["env"]]
    for ordinal in sorted(cluster.pods, reverse=True):
        cluster.pods[ordinal].stop()
        cluster.start(ordinal)
        cluster.wait_ready()
    assert b"hello" in cluster.pods[3].wharf("get orders/new first")
    print("a rolling restart with new addresses and a new certificate keeps the data")


def replace_and_grow(cluster: Cluster) -> None:
    admin = cluster.pods[1]
    cluster.pods[3].stop()
    shutil.rmtree(cluster.pods[3].root)
    assert not cluster.start(3).passes(), "a pod that lost its volume is ready"
    admin.wharf("cluster replace 3 --peer wharf-3.wharf-nodes.wharf.svc")
    assert not cluster.start(4).passes(), "a pod that has not joined is ready"
    admin.wharf("cluster add-node 4 --peer wharf-4.wharf-nodes.wharf.svc --promote")
    cluster.wait_ready()
    admin.wharf("check")
    print("a pod that lost its volume is replaced, and a fourth pod joins")


if __name__ == "__main__":
    sys.exit(main())
