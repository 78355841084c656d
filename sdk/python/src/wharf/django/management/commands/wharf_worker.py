from argparse import ArgumentParser
from typing import Any

from django import db
from django.core.management.base import CommandError

from wharf import _cli

from ._base import WharfCommand


class Command(WharfCommand):
    help = "Runs tasks from Wharf until it gets SIGTERM or SIGINT."

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        _cli.add_worker_arguments(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        if _cli.supervise(options):
            return
        app, backend = self.find(options)
        if app is None:
            raise CommandError("set TASKS['default'] to wharf.django.backend.WharfBackend, or give MODULE:APP")
        framework = backend._framework(options["queues"]) if backend else None
        db.close_old_connections()  # Tasks never run in this thread.
        _cli.run_worker(app, framework, options)
