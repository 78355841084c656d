"""Signs JWTs with `openssl`, for a provider that is set with `--jwks-file`."""

import base64
import json
import subprocess
import time
from pathlib import Path


def _encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _openssl(*args: str | Path, stdin: str = "") -> bytes:
    return subprocess.run(["openssl", *args], input=stdin.encode(), capture_output=True, check=True).stdout


class Issuer:
    def __init__(self, directory: Path) -> None:
        self._key, jwks = directory / "issuer.key", directory / "jwks.json"
        _openssl("genrsa", "-out", self._key, "2048")
        modulus = _openssl("rsa", "-in", self._key, "-noout", "-modulus").decode().removeprefix("Modulus=")
        jwks.write_text(json.dumps({"keys": [{"kty": "RSA", "e": "AQAB", "n": _encode(bytes.fromhex(modulus))}]}))
        self.flags = ["--issuer=test", "--audience=wharf", f"--jwks-file={jwks}"]

    def sign(self, subject: str, seconds: int = 3600, padding: int = 0) -> str:
        claims = {"iss": "test", "aud": "wharf", "sub": subject, "exp": int(time.time()) + seconds, "x": "?" * padding}
        signed = ".".join(_encode(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
        return f"{signed}.{_encode(_openssl('dgst', '-sha256', '-sign', self._key, stdin=signed))}"
