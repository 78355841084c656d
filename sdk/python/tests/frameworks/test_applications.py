"""Typed tasks with pydantic, mypy, web servers and `--reload`."""

import json
from contextlib import closing
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from http.client import HTTPConnection

import pydantic
import pytest

import wharf
from support import SOON, is_running, until
from wharf.testing import free_port, run_task

WEB = """
import fastapi, wharf
app, api = wharf.App(), fastapi.FastAPI()

@app.task
def double(n: int) -> int:
    return n * 2

double.delay(0)  # With --preload, the client connects before the fork.

@api.get("/")
async def index():
    return await (await double.delay_async(21)).result(40)

def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [b"%d" % double.delay(21).result(40)]
"""

TYPED = """
from typing import assert_type
import wharf.testing
app = wharf.App()

@app.task(queue="mail")
def welcome(user_id: int) -> str: return ""

@app.task
async def fetch(url: str) -> bytes: return b""

@app.task(cron="@daily", tz="UTC", backoff={"max": 60}, retry_on=(OSError, KeyError))
def blocking() -> None:
    wharf.current_delivery().save_checkpoint(1)
    wharf.current_delivery().wait_cancelled(1)
    wharf.current_delivery().add_child(welcome.package(7))

@app.on_startup
async def use() -> None:
    await wharf.current_delivery().save_checkpoint(1)
    await wharf.current_delivery().sleep("nap", 1)
    await wharf.current_delivery().step("fetch", fetch, "")
    assert_type(wharf.current_delivery().attempt, int)
    wharf.current_delivery().save_checkpoint()  # type: ignore[call-arg]
    assert_type(welcome(7), str)
    assert_type(welcome.options(delay=1).delay(7).result(timeout=20), str)
    assert_type(await fetch(""), bytes)
    assert_type(await (await fetch.delay_async("")).result(), bytes)
    assert_type(wharf.testing.run_task(fetch, ""), bytes)
    welcome.delay("7")  # type: ignore[arg-type]
    fetch.package()  # type: ignore[call-arg]
    welcome.options(countdown=1)  # type: ignore[call-arg]
"""


class Line(pydantic.BaseModel, strict=True):
    unit_price: Decimal = pydantic.Field(alias="unitPrice")
    due: date


class Note(pydantic.BaseModel):
    text: str = pydantic.Field("", serialization_alias="Text")
    password: pydantic.SecretStr | None = None


@dataclass
class Order:
    lines: list[Line]
    note: Note | None


def test_pydantic_models():
    @wharf.App().task
    def echo(order: Order) -> Order:
        return order

    order = Order([Line(unitPrice=Decimal("1.10"), due=date(2026, 1, 2))], Note(text="fragile"))
    assert run_task(echo, order) == order
    assert run_task(echo, Order([], None)) == Order([], None)
    with pytest.raises(wharf.BadArguments, match="secrets"):
        echo.package(Order([], Note(password="masked")))
    with pytest.raises(wharf.BadArguments, match="unitPrice"):
        echo.package(Order([Note()], None))


def test_mypy_checks_calls(module, tmp_path):
    (tmp_path / "typed.py").write_text(TYPED)
    assert module("mypy", "--strict", "typed.py").wait(2 * SOON) == 0


@pytest.mark.parametrize(
    ("command", "ready"),
    [("gunicorn --preload -w2 -b127.0.0.1:{} web:wsgi", "Listening"), ("uvicorn --port={} web:api", "running on")],
)
def test_web_servers(module, tmp_path, command, ready):
    (tmp_path / "web.py").write_text(WEB)
    module("wharf", "worker", "web")
    port = free_port()
    module(*command.format(port).split()).expect(ready)
    for _ in range(6):
        with closing(HTTPConnection("127.0.0.1", port, timeout=SOON)) as connection:
            connection.request("GET", "/")
            assert json.load(connection.getresponse()) == 42


def test_reload_survives_a_syntax_error(module, wharf_client, tmp_path):
    source = "import os, wharf\napp = wharf.App()\n@app.task\ndef version(): return {}, os.getpid()\n"
    wharf_client.create_queue("default")
    (tmp_path / "jobs.py").write_text(source.format(1))
    supervisor = module("wharf", "worker", "jobs", "--reload")
    old, old_pid = wharf_client.call("default", kind="jobs.version")
    (tmp_path / "jobs.py").write_text(source.format("("))
    supervisor.expect("SyntaxError")
    (tmp_path / "jobs.py").write_text(source.format(2))
    new, new_pid = wharf_client.call("default", kind="jobs.version")
    assert (old, new) == (1, 2)
    supervisor.process.terminate()
    assert supervisor.wait() == 0
    until(lambda: not is_running(old_pid) and not is_running(new_pid))
