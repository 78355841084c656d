"""The Python side of the tests. `python jobs.py FUNCTION [ARGUMENT...]` runs one of the functions below the tasks."""

import sys
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone

import wharf

app = wharf.App(name="shop")


@dataclass
class Receipt:
    user_id: int
    due: datetime
    tags: list[str]


@app.task(queue="q", name="jobs.bill")
def bill(user_id: int, at: datetime, tags: list[str]) -> Receipt:
    return Receipt(user_id + 1, at + timedelta(days=1), tags)


@app.task(queue="q", name="jobs.purge", max_attempts=1)
def purge(dry_run: bool = True, limit: int = 10) -> str:
    raise NotImplementedError


def work() -> None:
    app.worker().run()


def call() -> None:
    arguments = (2**60, datetime(2026, 3, 1, 9, 0, 0, 123456, timezone.utc), ["<é>"])
    assert bill.delay(*arguments).result(timeout=120) == bill(*arguments)
    print(purge.delay(dry_run=False).result(timeout=120))
    try:
        purge.delay().result(timeout=120)
    except wharf.errors.PackageFailed as error:
        print(error.package.last_failure.code)


def relay_and_enqueue(jdbc_url: str, queue: str) -> None:
    """Relays the waiting rows, and then adds one for this application, one for any, and one for another."""
    import sqlalchemy

    from wharf.sqlalchemy import Outbox, Relay

    engine = sqlalchemy.create_engine(jdbc_url.replace("jdbc:postgresql:", "postgresql+psycopg:"))
    outbox = Outbox(sqlalchemy.MetaData())
    print(Relay(outbox, engine, app).flush())
    with engine.begin() as connection:
        outbox.enqueue(connection, wharf.NewPackage(queue, id="named"), app=app)
        outbox.enqueue(connection, wharf.NewPackage(queue, id="plain"))
        outbox.enqueue(connection, wharf.NewPackage(queue, id="foreign"), app=wharf.App("b.invalid", name="büro"))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
