#!/usr/bin/env python3
"""Tests deploy/kubernetes and its guide on a real control plane, with the pods as local processes.

Usage: kubernetes.py BINARY, as root. It installs etcd and Kubernetes from conda-forge with micromamba.
With --service-accounts after BINARY, it tests only those tokens, and needs no root.
WHARF_KUBERNETES selects another Kubernetes release, such as 1.33.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import blocks
from kubernetes_accounts import service_accounts
from kubernetes_control import CORE, NAMESPACE, PROGRAMS, TOOLS, ControlPlane, Object, install
from kubernetes_pods import DNS_LAG_SECONDS, Cluster, Pod, build_image
from support import REPOSITORY, Command, background, run

GUIDE = REPOSITORY / "docs/operations/kubernetes.md"
VALIDATOR = "kubernetes-validate==1.37.0"
# The oldest release that labels pods with their ordinal, and the newest that the validator knows.
RELEASES = ("1.28", "1.37")
NOT_SAFE = 3
UNAUTHORIZED = 77


def main() -> int:
    only_accounts = sys.argv[2:] == ["--service-accounts"]
    if os.geteuid() != 0 and not only_accounts:
        sys.exit("the pods need root, for network namespaces")
    install()
    with tempfile.TemporaryDirectory(prefix="wharf-kubernetes-") as directory, ExitStack() as stack:
        files = Path(directory)
        api = ControlPlane(stack, files / "control")
        api.kubectl(f"create namespace {NAMESPACE}")
        service_accounts(api, Path(sys.argv[1]).resolve(), files / "accounts")
        if only_accounts:
            return 0
        image = build_image(Path(sys.argv[1]), files / "image")
        source = shutil.copytree(
            REPOSITORY / "deploy/kubernetes", files / "source", ignore=shutil.ignore_patterns("secrets")
        )
        run(blocks.typed(guide("tls init")), {"PATH": f"{image}/usr/local/bin:{os.environ['PATH']}"}, source)
        validate(render(source), files / "rendered.yaml")
        api.kubectl(f"label namespace {NAMESPACE} pod-security.kubernetes.io/enforce=restricted")
        cluster = Cluster(stack, files, image, api)
        for scenario in (bootstrap, connect, renew, roll_and_drain, cold_restart, revert, replace_and_grow):
            started = time.monotonic()
            scenario(cluster, source)
            print(f"{scenario.__doc__} ({time.monotonic() - started:.0f} s)", flush=True)
    return 0


def guide(containing: str) -> str:
    (code,) = (code for note, code in blocks.of(str(GUIDE)) if ".ci/kubernetes.py" in note and containing in code)
    return code


def python_tool(name: str) -> Path:
    home = TOOLS / VALIDATOR.replace("==", "-")
    if not (home / "bin/kubernetes-validate").exists():
        run([sys.executable, "-m", "venv", home])
        run([home / "bin/pip", "install", "--quiet", VALIDATOR])
    return home / "bin" / name


def render(source: Path) -> list[Object]:
    rendered = run([PROGRAMS / "kubectl", "kustomize", source])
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


def edit(file: Path, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, file.read_text())
    assert count == 1, f"{file.name} has {count} matches for {pattern}"
    file.write_text(text)


class Job:
    """A command that an operator leaves running."""

    def __init__(self, cluster: Cluster, process: subprocess.Popen[bytes], log: Path) -> None:
        self.cluster, self.process, self.log = cluster, process, log

    def prints(self, text: str) -> None:
        self.cluster.wait(lambda: text not in self.log.read_text() and f"{self.log.name} lacks {text!r}")

    def exits(self, status: int = 0) -> None:
        self.cluster.wait(lambda: self.process.poll() is None and f"{self.process.args!r} is still running")
        assert self.process.returncode == status, f"{self.process.args!r} exited with {self.process.returncode}"


@contextmanager
def job(cluster: Cluster, *command: str | Path, **env: str) -> Iterator[Job]:
    log = cluster.files / f"{Path(command[0]).name}.log"
    log.unlink(missing_ok=True)
    with background(command, log, cluster.env | env) as process:
        yield Job(cluster, process, log)


def bootstrap(cluster: Cluster, source: Path) -> None:
    """The pods form a cluster despite the DNS lag."""
    cluster.api.kubectl(f"apply -k {source}")
    cluster.wait(lambda: len(cluster.pods) != 3 and "the pods did not start together")
    pod = cluster.pods["wharf-1"]
    cluster.wait(lambda: not pod.passes("livenessProbe") and "a pod is not live without a quorum")
    assert not pod.passes(), "a pod is ready before it can resolve its peers"
    assert pod.container["readinessProbe"]["initialDelaySeconds"] > DNS_LAG_SECONDS
    cluster.wait_ready()


def connect(cluster: Cluster, _: Path) -> None:
    """Clients need TLS and a token, and a backup streams out of a pod."""
    pod = cluster.pods["wharf-1"]
    port = cluster.api.kubectl("get service wharf -o jsonpath={.spec.ports[0].port}")
    pod.wharf("queue create orders/new")
    token = pod.wharf("token create shop --allow submit:orders/*").decode().strip()
    # The service's name resolves to the first pod, so make another pod the leader.
    pod.wharf("cluster transfer --to 2")
    client = {"WHARF_ADDR": f"wharf.wharf.svc:{port}", "WHARF_TOKEN_FILE": ""}
    pod.wharf("submit orders/new --id first hello", **client, WHARF_TOKEN=token)
    assert pod.attempt("submit orders/new anonymous", **client).returncode == UNAUTHORIZED
    plaintext = pod.attempt("queue list --timeout 2s", **client, WHARF_CA="")
    assert plaintext.returncode != 0 and b"TLS" in plaintext.stderr, plaintext
    backup = cluster.files / "wharf.backup"
    backup.write_bytes(pod.wharf("backup create -"))
    run([cluster.image / "usr/local/bin/wharf", "backup", "verify", backup])


def renew(cluster: Cluster, source: Path) -> None:
    """The pods present a renewed certificate without a restart."""
    before, old = cluster.api.pod_uids(), cluster.pods["wharf-1"].certificate()
    run(blocks.typed(guide("tls issue")), cluster.env, source)
    for pod in cluster.pods.values():
        wait_for_renewal(pod, old)
    with job(cluster, source / "rollout") as rollout:
        rollout.exits()
    assert cluster.api.pod_uids() == before, "a new certificate made the pods outdated"


def wait_for_renewal(pod: Pod, old: str) -> None:
    pod.cluster.wait(lambda: pod.certificate() == old and f"{pod.name} presents the old certificate")


def roll_and_drain(cluster: Cluster, source: Path) -> None:
    """A rollout and a drain wait for a pod that is down, and then take turns without losing the quorum."""
    api, before = cluster.api, cluster.api.pod_uids()
    # The host fails, so nothing reports that its pod is no longer ready.
    failed = cluster.pods["wharf-3"]
    failed.reports = False
    failed.process.kill()
    cluster.wait(lambda: cluster.pods["wharf-2"].attempt("cluster safe-to-stop 1").returncode != NOT_SAFE)
    api.kubectl("cordon host-3")
    api.kubectl("rollout restart statefulset/wharf")
    with job(cluster, source / "rollout") as rollout:
        rollout.prints("waiting until wharf-1 is safe to stop")
        assert api.pod_uids() == before
        failed.reports = True
        rollout.prints("evicted wharf-3")
        with job(cluster, "kubectl", "drain", "host-2") as drain:
            drain.prints("disruption budget")
            rollout.prints("waiting for pods to become ready: wharf-3")
            cluster.pods["wharf-1"].wharf("submit orders/new degraded")
            api.kubectl("uncordon host-3")
            survives_eviction(cluster, before, remaining=1)
            survives_eviction(cluster, before, remaining=0)
            drain.exits()
        rollout.exits()
    cluster.wait_ready()


def survives_eviction(cluster: Cluster, before: dict[str, str], remaining: int) -> None:
    """Waits until only `remaining` of the old pods are left, and submits through the service."""

    def problem() -> object:
        old = [name for name, pod in cluster.api.by_name(f"{CORE}/pods").items() if pod["metadata"]["uid"] in uids]
        return len(old) > remaining and f"{old} were not replaced"

    uids = before.values()
    cluster.wait(problem)
    cluster.api.kubectl("uncordon host-2")
    # This times out before DNS lets the replacement take part.
    cluster.pods["wharf-3"].wharf("submit orders/new rolling --timeout 10s", WHARF_ADDR="wharf.wharf.svc")


def cold_restart(cluster: Cluster, _: Path) -> None:
    """All pods restart at once with new addresses, and keep the data."""
    cluster.guard_quorum = False
    cluster.api.kubectl("delete pods --all --wait=false")
    cluster.wait_ready()
    cluster.guard_quorum = True
    assert b"hello" in cluster.pods["wharf-3"].wharf("get orders/new first")


def revert(cluster: Cluster, source: Path) -> None:
    """A bad configuration stops one pod, and reverting it repairs that pod."""
    cluster.dns_lag = 0
    before = cluster.api.pod_uids()
    edit(source / "wharf.toml", '"json"', '"misspelled"')
    cluster.api.kubectl(f"apply -k {source}")
    with job(cluster, source / "rollout", ROLLOUT_TIMEOUT="6") as rollout:
        rollout.exits(1)
    edit(source / "wharf.toml", '"misspelled"', '"json"')
    run(blocks.typed(guide("./rollout")), cluster.env | {"ROLLOUT_TIMEOUT": "60"}, source)
    cluster.wait_ready()
    assert len(before.items() - cluster.api.pod_uids().items()) == 1, "exactly one pod should have been replaced"


def replace_and_grow(cluster: Cluster, source: Path) -> None:
    """A pod that lost its volume is replaced, and a fourth pod joins."""
    admin = cluster.pods["wharf-1"]
    cluster.api.kubectl("delete pvc/data-wharf-3 pod/wharf-3 --timeout=2m")
    wait_outside_cluster(cluster, "wharf-3")
    admin.wharf("cluster replace 3 --peer wharf-3.wharf-nodes.wharf.svc")
    edit(source / "statefulset.yaml", r"WHARF_CLUSTER_NODES(\s+value:).*", r'WHARF_CLUSTER_JOIN\1 "true"')
    edit(source / "statefulset.yaml", "replicas: 3", "replicas: 4")
    cluster.api.kubectl(f"apply -k {source}")
    wait_outside_cluster(cluster, "wharf-4")
    admin.wharf("cluster add-node 4 --peer wharf-4.wharf-nodes.wharf.svc --promote")
    cluster.wait_ready(4)
    # An existing member ignores WHARF_CLUSTER_JOIN.
    cluster.api.kubectl("delete pod wharf-2 --wait=false")
    cluster.wait_ready(4)
    admin.wharf("check")


def wait_outside_cluster(cluster: Cluster, name: str) -> None:
    cluster.wait(lambda: name not in cluster.pods and f"{name} did not start")
    pod, hosts = cluster.pods[name], cluster.image / "etc/hosts"
    cluster.wait(lambda: not pod.passes("livenessProbe") and f"{name} is not live")
    cluster.wait(lambda: f"{pod.address} {name}." not in hosts.read_text() and f"{name} does not resolve")
    assert not pod.passes(), f"{name} is ready before it has joined"


if __name__ == "__main__":
    sys.exit(main())
