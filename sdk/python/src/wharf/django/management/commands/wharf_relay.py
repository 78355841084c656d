from argparse import ArgumentParser
from typing import Any

from django import db

from wharf import _cli
from wharf.django import Relay

from ._base import WharfCommand


class Command(WharfCommand):
    help = "Submits the packages of the transactional outbox to Wharf until it gets SIGTERM or SIGINT."

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("--database", choices=tuple(db.connections), help="default: the backend's, or default")
        _cli.add_relay_arguments(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        app, backend = self.find(options)
        using = options["database"] or (backend.outbox if backend else None) or db.DEFAULT_DB_ALIAS
        _cli.run_relay(Relay(app, using=using), options)
