"""What the three Python applications share: the provider's client, their data, and the producer's loop."""

import json
import os
import sys
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from http.client import HTTPResponse
from typing import Any

REPORT = os.environ.get("REPORT")
ISSUED = datetime(2027, 1, 4, 9, 30, 15, 123456, UTC)


@dataclass
class Invoice:
    number: str
    total: Decimal
    issued: datetime


def request(action: str, job: str) -> HTTPResponse:
    return urllib.request.urlopen(f"{os.environ['PROVIDER']}/{action}/{job}", b"")


def post(action: str, job: str) -> dict[str, Any]:
    return json.load(request(action, job))


def save_invoice(job: str) -> Invoice:
    post("save-invoice", job)
    return Invoice(job, Decimal("19.90"), ISSUED)


def produce(**commands: Callable[..., str]) -> None:
    for line in sys.stdin:
        arguments = json.loads(line)
        try:
            print(commands[arguments.pop("command")](**arguments), flush=True)
        except Exception as error:
            print("refused:", type(error).__name__, flush=True)
