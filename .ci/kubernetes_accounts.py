"""Authenticates to a node on loopback with service account tokens from a real API server."""

import os
import secrets
import subprocess
from contextlib import ExitStack
from pathlib import Path

from kubernetes_control import NAMESPACE, ControlPlane
from support import Command, background, eventually, free_addresses, run

SUBJECT = f"system:serviceaccount:{NAMESPACE}:shop"


class Node:
    def __init__(self, stack: ExitStack, binary: Path, files: Path) -> None:
        self.binary, self.files = binary, files
        client, peer, admin = free_addresses(3)
        token = files / "admin.token"
        token.write_text(secrets.token_hex())
        self.env = {"PATH": os.environ["PATH"], "WHARF_ADDR": client, "WHARF_TOKEN_FILE": str(token)}
        listen = f"--listen-client {client} --listen-peer {peer} --listen-admin {admin} --cluster-node 1={peer}"
        serve = self.command(f"serve --node 1 --data-dir {files}/data --admin-token-file {token} {listen}")
        stack.enter_context(background(serve, files / "node.log", {}))
        eventually(lambda: self.error("token list"))

    def command(self, arguments: str) -> Command:
        return [self.binary, *arguments.split()]

    def wharf(self, arguments: str) -> str:
        return run(self.command(arguments), self.env)

    def error(self, arguments: str) -> str:
        """Empty if the command succeeds."""
        done = subprocess.run(self.command(arguments), env=self.env, capture_output=True, text=True, check=False)
        return f"status {done.returncode}: {done.stderr}" if done.returncode else ""

    def refuses(self, arguments: str, message: str) -> None:
        error = self.error(arguments)
        assert message in error, f"wharf {arguments}: expected {message!r}, got {error!r}"


def service_accounts(api: ControlPlane, binary: Path, files: Path) -> None:
    files.mkdir()
    with ExitStack() as stack:
        node = Node(stack, binary, files)
        node.wharf("queue create orders")
        node.wharf("token create shop --certificate-only --allow submit,work:orders")
        for account in ("shop", "other"):
            api.kubectl(f"create serviceaccount {account}")
        provider = f"auth provider set kubernetes --issuer {api.url} --claim sub --map {SUBJECT}=shop"

        (files / "jwks.json").write_text(api.kubectl("get --raw /openid/v1/jwks"))
        node.wharf(f"{provider} --audience wharf --jwks-file {files}/jwks.json")
        check_tokens(api, node)
        node.wharf("auth provider delete kubernetes")

        node.refuses(f"{provider} --audience wharf", "certificate")
        provider += f" --ca {api.ca}"
        node.refuses(f"{provider} --audience wharf", "403")
        role = "--clusterrole=system:service-account-issuer-discovery --group=system:unauthenticated"
        api.kubectl(f"create clusterrolebinding issuer-discovery {role}")
        eventually(lambda: node.error(f"{provider} --audience wharf"))
        check_tokens(api, node)
        renew(api, node, provider)
    print("Service account tokens work with a key file and with discovery, and a renewal keeps the lease.")


def project(api: ControlPlane, node: Node, request: str) -> Path:
    """Writes a new token as the kubelet does, by replacing a symbolic link, and returns the link."""
    version, staged = node.files / secrets.token_hex(), node.files / "staged"
    version.write_text(api.kubectl(f"create token {request}"))
    staged.symlink_to(version)
    return staged.replace(node.files / "token")


def check_tokens(api: ControlPlane, node: Node) -> None:
    token = project(api, node, "shop --audience wharf")
    assert SUBJECT in node.wharf(f"auth status --token-file {token}")
    node.refuses(f"queue create more --token-file {token}", "manage")
    for request, failed_check in (("shop", "audience"), ("other --audience wharf", "no mapping")):
        node.refuses(f"submit orders denied --token-file {project(api, node, request)}", failed_check)


def renew(api: ControlPlane, node: Node, provider: str) -> None:
    token, started = project(api, node, "shop --audience wharf"), node.files / "started"
    first = token.resolve()
    # The package `held` runs until `later` starts, or the file is deleted.
    handler = f"echo $WHARF_ID >> {started}; while [ $(tail -1 {started}) = held ]; do sleep 0.1; done"
    work: Command = [*node.command(f"work orders --concurrency 2 --token-file {token}"), "--exec", handler]
    with background(work, node.files / "worker.log", node.env):
        node.wharf(f"submit orders --id held x --token-file {token}")
        eventually(lambda: not started.exists() and "the worker did not start the package")
        # Kubernetes issues no token for less than ten minutes, so a change of audience ends the first one.
        project(api, node, "shop --audience wharf --audience renewed")
        node.wharf(f"{provider} --audience renewed")
        node.refuses(f"submit orders denied --token-file {first}", "audience")
        node.wharf(f"submit orders --id later x --token-file {token}")
        eventually(lambda: "COMPLETED" not in node.wharf("get orders held") and "the package did not complete")
        assert started.read_text().split() == ["held", "later"], started.read_text()
