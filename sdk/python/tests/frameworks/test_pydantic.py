"""Round trips of pydantic's types."""

import functools
import json
import random
import traceback
from datetime import date, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field

import wharf
from round_trips import (
    BERLIN,
    CONTAINERS,
    FRAGILE,
    ROUTES,
    TIMES,
    VALID,
    Color,
    Shape,
    check,
    deliver,
    one_of,
    receive,
    returning,
)
from support import SOON, until
from wharf._tasks.codec import codec_for
from wharf._tasks.exact_json import loads
from wharf.testing import run_handler, run_task


class Card(BaseModel):
    type: Literal["card"] = "card"


class Cash(BaseModel):
    type: Literal["cash"] = "cash"


class Order(BaseModel):
    cents: int


class Refund(BaseModel):
    cents: int


class Cleanup(BaseModel, extra="allow"):
    dry_run: bool = Field(False, exclude=True)
    account: Annotated[str, pydantic.PlainSerializer(lambda text: "*" * len(text))] = ""
    item: Order | Refund | None = None
    note: Any = None
    _forced: bool = False

    def forced(self):
        self._forced = True
        return self


@pydantic.dataclasses.dataclass
class Contact:
    email: pydantic.EmailStr = Field(alias="eMail")


class Patch(BaseModel):
    name: str | None = Field(None, alias="fullName")
    is_admin: bool = False
    tags: list[str] = []
    id: UUID = Field(default_factory=uuid4)
    card: Card = Card()


def draw_patch(rng):
    values = {"fullName": rng.choice([None, "Ann"]), "is_admin": False, "tags": [], "card": Card(type="card")}
    return Patch(**{name: value for name, value in values.items() if rng.random() < 0.5})


Payment = Annotated[Card | Cash, Field(discriminator="type")]
type Payments = list[Payment]
OWN = [
    Shape(Patch, draw_patch),
    one_of(pydantic.EmailStr, "a@example.com"),
    one_of(pydantic.HttpUrl, pydantic.HttpUrl("https://example.com/a")),
    one_of(pydantic.PositiveInt, 1),
    one_of(pydantic.AwareDatetime, *(at.replace(tzinfo=BERLIN, fold=1) for at in TIMES)),
    one_of(Payment, Card(), Cash()),
    one_of(Payments, [Cash()]),
    one_of(Card | Order, Card()),
    one_of(Cleanup, Cleanup(), Cleanup(more=1)),
    one_of(Contact, Contact(eMail="a@example.com")),
    one_of(pydantic.RootModel[list[date]], pydantic.RootModel[list[date]]([date.min])),
]
CHANGED = [
    Cleanup(dry_run=True),
    Cleanup(account="1234"),
    Cleanup(item=Refund(cents=1)),
    Cleanup(note=date.min),
    Cleanup(more=date.min),
]


def in_model(rng, item):
    cls = pydantic.create_model("Model", field=(item.hint, ...))
    return Shape(cls, lambda rng: cls.model_construct(field=item.draw(rng)))


@pytest.mark.parametrize("leaves", [OWN, VALID], ids=["pydantic", "standard"])
@pytest.mark.parametrize("route", ROUTES)
def test_a_valid_value_arrives_unchanged(route, leaves):
    check(route, leaves, [*CONTAINERS, in_model, in_model], may_refuse=False)


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("route", ROUTES)
def test_no_value_changes_silently(route):
    changed = [one_of(Cleanup, each) for each in (*CHANGED, Cleanup().forced())]
    check(route, [*FRAGILE, *changed], [*CONTAINERS, in_model], may_refuse=True)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        *((Cleanup, each) for each in CHANGED),
        (Order | Refund, Refund(cents=1)),
        (pydantic.EmailStr, "nobody"),
        (pydantic.PositiveInt, 0),
        (Annotated[int, msgspec.Meta(gt=0), Field(description="count")], 0),
        (pydantic.PositiveInt, "1"),
        (pydantic.SecretStr, pydantic.SecretStr("secret")),
    ],
)
def test_refused_values(hint, value):
    with pytest.raises(wharf.BadArguments):
        deliver(hint, value)


def set_fields(patches: list[Patch], page: int = 0):
    return [sorted(patch.model_fields_set) for patch in patches]


@pytest.mark.filterwarnings("error::FutureWarning")
def test_a_model_sends_every_value_and_keeps_its_set_fields():
    task, rng = wharf.App().task(set_fields), random.Random(0)
    assert task.package([Patch()]).payload["patches"][0].keys() == {"fullName", "is_admin", "tags", "id", "card"}
    for patches in ([draw_patch(rng) for _ in range(300)], [Patch(is_admin=False)] * 5000):
        assert run_task(task, patches) == set_fields(patches)


def many_patches():
    """Their set fields fit neither a label nor a content type."""
    rng = random.Random(0)
    return [draw_patch(rng) for _ in range(3000)]


@pytest.mark.parametrize("route", ROUTES)
def test_any_number_of_models_keep_their_set_fields(route):
    patches = many_patches()
    assert set_fields(route(list[Patch], patches)) == set_fields(patches)


def test_set_fields_pass_through_a_cluster(node, client, queue):
    app, patches = wharf.App(node.addr), many_patches()

    @app.task(queue=queue)
    def echo(patches: list[Patch]) -> list[Patch]:
        return patches

    @app.task(queue=queue)
    def relay(patches: list[Patch], page: int) -> list[Patch]:
        package = wharf.current_delivery()
        if not page:
            package.continue_as(relay.package(patches[1:], 1))
        return package.call("echo", echo.package(package.step("load", returning(list[Patch], patches))))

    with app.worker().background():
        assert set_fields(relay.delay(patches, 0).result(SOON)) == set_fields(patches[1:])


def test_a_large_call_with_an_id_can_be_repeated(node, queue):
    task, patches = wharf.App(node.addr).task(set_fields, queue=queue).options(id="a"), many_patches()
    assert [task.delay(patches).duplicate for _ in range(2)] == [False, True]
    with pytest.raises(wharf.IdConflict):
        task.delay(patches[1:])


def test_the_callback_of_a_named_batch_and_a_schedule_keep_the_set_fields(node, client, queue, stack):
    app, received, name = wharf.App(node.addr), [], uuid4().hex

    @app.task(queue=queue)
    def update(patch: Patch):
        received.append(patch.model_fields_set)

    patch = Patch(is_admin=False)
    for _ in range(2):
        client.open_batch(update.package(patch), name=name)
        client.create_schedule(name, update.package(patch), cron="0 0 29 2 *")
    stack.callback(client.delete_schedule, name)
    client.seal_batch(name)
    client.trigger_schedule(name)
    with app.worker().background():
        until(lambda: len(received) == 2)
    assert received == [{"is_admin"}] * 2


def test_a_stored_step_is_json_with_an_unchanged_content_type(node, client, queue):
    app, patch = wharf.App(node.addr), Patch()

    @app.task(queue=queue)
    def load():
        wharf.current_delivery().step("load", returning(Patch, patch))
        wharf.current_delivery().wait_signal("never")

    job = load.delay()
    with app.worker().background():
        step = until(lambda: client.steps(queue, job.id))[0]
    assert step.content_type == "application/json; annotated=true"
    assert Patch.model_validate_json(step.value_bytes) == patch


def test_a_step_result_that_a_test_gives_keeps_its_set_fields():
    @wharf.App().task
    def task():
        return set_fields(wharf.current_delivery().step("load", returning(list[Patch], None)))

    assert run_handler(task.handle, steps={"load": [Patch(is_admin=True)]}).result == [["is_admin"]]


def test_other_whitespace_after_a_payload_is_no_mark():
    task = wharf.App().task(set_fields)
    assert run_handler(task.handle, '{"patches":[{"tags":[]}]}' + " \t" * 40).result == [["tags"]]


def test_a_payload_that_was_replaced_ignores_the_old_set_fields():
    task = wharf.App().task(set_fields)
    options = task.package([Patch()]).options
    assert run_handler(task.handle, {"patches": [{"is_admin": True}]}, **options).result == [["is_admin"]]


@pytest.mark.filterwarnings("error::FutureWarning")
@pytest.mark.parametrize("values", [{}, {"is_admin": False}, dict(Patch().model_dump(by_alias=True))])
def test_continue_as_keeps_the_set_fields(values):
    first = Patch()
    second = Patch(**{"id": first.id} | values)

    @wharf.App().task
    def task(patch: Patch, page: int):
        if not page:
            wharf.current_delivery().continue_as(task.package(second, 1))
        return sorted(patch.model_fields_set)

    call = task.package(first, 0)
    continued = run_handler(task.handle, call.payload, **call.options).continued
    options = {**call.options, "content_type": continued.content_type}
    assert run_handler(task.handle, continued.payload, **options).result == sorted(second.model_fields_set)


class Lock(BaseModel, strict=True):
    period: timedelta = Field(alias="Period")
    count: int


@pydantic.dataclasses.dataclass
class Timer:
    period: timedelta = Field(alias="Period")


@pytest.mark.parametrize("hint", [Lock, Timer])
def test_nanoseconds_from_go(hint):
    labels = {"task.zones": json.dumps({"nanoseconds": "$.value.*"})}
    received = receive(hint, '{"Period":-9000000000000000000,"count":7}', labels=labels)
    assert received.period == timedelta(seconds=-9 * 10**9)


class Checked(BaseModel):
    number: str

    @pydantic.field_validator("number")
    def check(cls, number):
        raise ValueError(f"{number} is no card")


@pytest.mark.parametrize(
    ("hint", "value", "named"),
    [
        (Order, {"other": "4242"}, "cents"),
        (Order, {"cents": "x4242"}, "cents"),
        (Order, "4242", "object"),
        (list[Order], [{"cents": ["4242"]}], "cents"),
        (dict[str, pydantic.PositiveInt], {"4242": -4242}, "greater than 0"),
        (pydantic.RootModel[dict[int, Order]], {"4242": {}}, "cents"),
        (Payment, {"type": "4242"}, "union_tag_invalid"),
        (Checked, {"number": "4242"}, "number"),
        (Contact, {"eMail": "4242@"}, "eMail"),
    ],
)
def test_a_failure_names_the_field_but_no_value(hint, value, named):
    with pytest.raises(wharf.BadArguments, match=named) as raised:
        receive(hint, json.dumps(value))
    assert "4242" not in "".join(traceback.format_exception(raised.value))


def test_the_validators_of_a_parameter_apply():
    assert deliver(pydantic.EmailStr, "Ann@EXAMPLE.com") == "Ann@example.com"


def test_a_result():
    @wharf.App().task
    def pay() -> Payment:
        return Cash()

    assert run_task(pay) == Cash()


def test_stored_bytes_are_base64():
    @wharf.App().task
    def read(a: pydantic.StrictBytes, b: tuple[Order, bytes], c: pydantic.Base64Bytes):
        return (a + b[1] + c).hex()

    assert run_handler(read.handle, {"a": "/w==", "b": [{"cents": 1}, "/w=="], "c": "/w=="}).result == "ffffff"


def test_a_private_attribute_that_each_instance_creates():
    class Traced(Order):
        _trace: UUID = pydantic.PrivateAttr(default_factory=uuid4)

    with pytest.warns(wharf.ArgumentConverted, match="_trace"):
        assert deliver(Traced, Traced(cents=1)).cents == 1


def test_a_default_that_validation_would_change():
    class Paint(Order, use_enum_values=True):
        color: Color = Color.RED

    assert deliver(Paint, Paint(cents=1)) == Paint(cents=1)


def test_a_constraint_on_the_result_does_not_fail_a_task_that_has_run():
    @wharf.App().task
    def count() -> pydantic.PositiveInt:
        return 0

    assert run_task(count) == 0


class Aliased(BaseModel):
    dry_run: bool = Field(False, alias="dryRun")


class ByName(Aliased, populate_by_name=True):
    pass


@pydantic.dataclasses.dataclass
class AliasedData:
    dry_run: bool = Field(False, alias="dryRun")


class Renamed(msgspec.Struct, rename="camel"):
    dry_run: bool = False


@pytest.mark.parametrize(
    ("hint", "value", "dry_run"),
    [
        *((hint, {"dryRun": True, "dry_run": False, "other": 1}, True) for hint in (Aliased, AliasedData, Renamed)),
        *((hint, {"dry_run": "yes"}, True) for hint in (ByName, AliasedData)),
        *((hint, {"dry_run": True}, False) for hint in (Aliased, Renamed)),
    ],
)
def test_a_dict_for_a_model_is_read_by_its_aliases_with_a_warning(hint, value, dry_run):
    with pytest.warns(wharf.ArgumentConverted, match=f"dict would arrive as {hint.__name__}"):
        assert deliver(hint, value).dry_run is dry_run


def passing(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


@pytest.mark.parametrize("decorate", [lambda function: function, passing, pydantic.validate_call])
def test_a_field_gives_a_parameter_its_default(decorate):
    @wharf.App().task
    @decorate
    def task(a: int = Field(gt=0), n: int = Field(5), /, *, tags: list[str] = Field(default_factory=list)):  # noqa: B008
        return [a, n, tags]

    assert (run_task(task, 1), run_task(task, 1, 2, tags=["a"])) == ([1, 5, []], [1, 2, ["a"]])
    with pytest.raises(wharf.BadArguments, match="missing argument 'a'"):
        task.package()


def test_a_field_gives_its_default_to_a_call_that_is_stored_as_written():
    @wharf.App().task(decorator_args="tenant")
    @lambda function: functools.wraps(function)(lambda *args, **kwargs: function(*args, tenant="t", **kwargs))
    def task(a: int = Field(1), b: int = Field(2), *, tenant: str = Field("none")):
        return [a, b, tenant]

    assert [run_task(task), run_task(task, 7), run_task(task, b=7)] == [[1, 2, "t"], [7, 2, "t"], [1, 7, "t"]]


RATE = "1.123456789012345678"


def test_a_model_gets_exact_numbers():
    price = (Decimal, pydantic.Field(alias="unitPrice"))
    model = pydantic.create_model("Offer", price=price, wait=(timedelta, ...), weight=(float, ...))
    offer = codec_for(model).load(loads(b'{"unitPrice": %s, "wait": 1.50, "weight": 1.10}' % RATE.encode()))
    assert (offer.price, offer.wait, offer.weight) == (Decimal(RATE), timedelta(seconds=1.5), 1.1)
    assert codec_for(Annotated[Decimal, pydantic.Field(gt=0)]).load(loads(RATE.encode())) == Decimal(RATE)


def test_a_model_that_rejects_the_exact_number_gets_a_float():
    rounded = Annotated[Decimal, pydantic.BeforeValidator(lambda price: round(price, 2))]
    cents = Annotated[Decimal, pydantic.Field(decimal_places=2)]
    assert codec_for(rounded).load(loads(b"19.90")) == Decimal("19.9")
    assert codec_for(cents).load(loads(b"19.899999999999999")) == Decimal("19.9")
