"""Makes the `celery` command accept Wharf's broker URLs, through an entry point in the group `celery.commands`.

Every `celery` command loads this module, whatever its broker. It is outside the package `wharf`, which imports gRPC.
"""

from __future__ import annotations

from typing import Any

import click
from celery.signals import beat_init
from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.update(wharf="wharf.celery:Transport", wharfs="wharf.celery:Transport")


@click.command("wharf", hidden=True)
def command() -> None:
    """Prints the version of Wharf's SDK. An entry point has to be a command."""
    from wharf import __version__

    click.echo(__version__)


def _on_beat_init(sender: Any, **_: object) -> None:
    """Unless the application imports `wharf.celery`, a quiet beat would load it only to send its first task."""
    with sender.app.connection_for_write() as connection:
        if connection.transport.driver_type == "wharf":
            connection.transport.check_beat()


beat_init.connect(_on_beat_init)
