"""A secured node needs nothing but standard gRPC."""

import subprocess
import sys

from support import ROOT
from wharf.testing import Cluster

CLIENT = """
    import os, pathlib, grpc
    from wharf.v1 import auth_pb2, auth_pb2_grpc

    tls = grpc.ssl_channel_credentials(pathlib.Path(os.environ["CA"]).read_bytes())
    bearer = grpc.access_token_call_credentials(os.environ["TOKEN"])
    for credentials in (grpc.composite_channel_credentials(tls, bearer), tls):
        stub = auth_pb2_grpc.AuthServiceStub(grpc.secure_channel(os.environ["WHARF_ADDR"], credentials))
        try:
            print(stub.CreateToken(auth_pb2.CreateTokenRequest(name="app", allow=["read:*"])).principal.name)
        except grpc.RpcError as error:
            print(error.code().name)
"""


def test_generated_stubs_connect_with_tls_and_a_bearer_token(program, tmp_path):
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{ROOT / 'proto'}", "wharf/v1/auth.proto"]
    subprocess.run([*protoc, f"--python_out={tmp_path}", f"--grpc_python_out={tmp_path}"], check=True)
    (tmp_path / "wharf" / "__init__.py").touch()  # Hides the SDK from the program.
    with Cluster(secure=True) as cluster:
        client = program(CLIENT, cluster.addr, CA=cluster.ca, TOKEN=cluster.token)
        assert client.wait() == 0
    assert client.output.splitlines()[-2:] == ["app", "UNAUTHENTICATED"]
