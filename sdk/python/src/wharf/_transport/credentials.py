"""The token and the TLS files, read again whenever one of them changes."""

import logging
import os
import ssl
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from .._config import Config, read_ca, read_identity, read_token
from ..errors import UsageError
from .interrupts import is_from_handler, shielded

accepted_files: set[str] = set()
"""The credential files with which a worker has received packages for the handlers in this process."""

log = logging.getLogger("wharf")


@dataclass(frozen=True, repr=False)
class Credentials:
    token: str
    roots: bytes | None = None
    cert: bytes | None = None
    key: bytes | None = None


class CredentialFiles:
    """While a file is invalid, as in the middle of a renewal, its previous content stays in use. Not thread-safe."""

    def __init__(self, config: Config) -> None:
        self._config = config
        system = ssl.get_default_verify_paths().cafile if config.tls and not config.ca else None
        sources = [
            (self._with_token, [config.token_file]),
            (self._with_roots, [config.ca or system or ""]),
            (self._with_identity, [config.cert, config.key]),
        ]
        self._sources = [(read, paths) for read, paths in sources if paths[0]]
        self._versions = [_versions(paths) for _, paths in self._sources]
        self._current = Credentials(config.token)
        for read, paths in self._sources:
            self._current = read(paths)

    def get(self) -> Credentials:
        """Returns the same object for as long as the content is the same."""
        for index, (read, paths) in enumerate(self._sources):
            if (versions := _versions(paths)) != self._versions[index]:
                if error := shielded(self._reload, read, paths):
                    log.warning("keeping the previous credentials: %s", error)
                self._versions[index] = versions
        return self._current

    def _reload(self, read: Callable[[list[str]], Credentials], paths: list[str]) -> Exception | None:
        try:
            if (credentials := read(paths)) != self._current:
                self._current = credentials
        except (UsageError, OSError) as error:
            return error
        return None

    def _with_token(self, paths: list[str]) -> Credentials:
        return replace(self._current, token=read_token(*paths))

    def _with_roots(self, paths: list[str]) -> Credentials:
        return replace(self._current, roots=read_ca(*paths) if self._config.ca else Path(*paths).read_bytes())

    def _with_identity(self, paths: list[str]) -> Credentials:
        cert, key = read_identity(*paths)
        return replace(self._current, cert=cert, key=key)


def _versions(paths: list[str]) -> list[tuple[int, ...]]:
    try:
        return [(stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns) for stat in map(os.stat, paths)]
    except OSError as error:
        if is_from_handler(error):
            raise
        return []
