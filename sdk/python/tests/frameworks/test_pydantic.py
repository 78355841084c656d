"""Round trips of pydantic's types."""

import functools
from datetime import date
from typing import Annotated, Any, Literal, TypeAliasType
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field

import wharf
from round_trips import BERLIN, CONTAINERS, FRAGILE, TIMES, VALID, Color, Shape, check, deliver, one_of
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


Payment = Annotated[Card | Cash, Field(discriminator="type")]
Payments = TypeAliasType("Payments", list[Payment])
OWN = [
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
    Cleanup().forced(),
]


def in_model(rng, item):
    cls = pydantic.create_model("Model", field=(item.hint, ...))
    return Shape(cls, lambda rng: cls.model_construct(field=item.draw(rng)))


@pytest.mark.parametrize("leaves", [OWN, VALID], ids=["pydantic", "standard"])
def test_a_valid_value_arrives_unchanged(leaves):
    check(leaves, [*CONTAINERS, in_model, in_model], may_refuse=False)


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_no_value_changes_silently():
    check([*FRAGILE, *(one_of(Cleanup, each) for each in CHANGED)], [*CONTAINERS, in_model], may_refuse=True)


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


class Chosen(BaseModel):
    dry_run: bool = Field(False, validation_alias=pydantic.AliasChoices("id", pydantic.AliasPath("user", "dry")))
    id: int = Field(0, alias="_id")
    user: str = Field("", validation_alias=pydantic.AliasPath("user", "name"))
    plan: Aliased | None = Field(None, validation_alias=pydantic.AliasChoices("p", "q"))


class Row(msgspec.Struct, array_like=True):
    plan: Renamed


class Plans(BaseModel):
    by_day: dict[str, list[Aliased]] = Field(alias="byDay")


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        *((hint, {"dry_run": True}) for hint in (Aliased, Renamed)),
        (Plans, {"byDay": {"monday": [{"dry_run": True}]}}),
        (Chosen, {"q": {"dry_run": True}}),
        (Row, [{"dry_run": True}]),
    ],
)
def test_a_dict_that_names_a_field_in_vain_is_refused(hint, value):
    with pytest.raises(wharf.BadArguments, match="dryRun"):
        deliver(hint, value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        *((hint, {"dryRun": True, "dry_run": False, "other": 1}) for hint in (Aliased, AliasedData, Renamed)),
        *((hint, {"dry_run": "yes"}) for hint in (ByName, AliasedData)),
        (Chosen, {"id": True}),
        (Chosen, {"user": {"dry": True}}),
    ],
)
def test_a_dict_that_the_model_reads_is_converted(hint, value):
    with pytest.warns(wharf.ArgumentConverted):
        assert deliver(hint, value).dry_run is True


class Nested(BaseModel):
    plan: Aliased = Field(validation_alias=pydantic.AliasPath("order", "plan"))


class Frozen(msgspec.Struct, frozen=True):
    dry_run: bool = False


class Tagged(msgspec.Struct, tag=True, array_like=True):
    first: Frozen
    second: Renamed


@pytest.mark.parametrize(
    ("hint", "value", "received"),
    [
        (Nested, {"order": {"dry_run": True, "plan": {}}}, Nested.model_construct(plan=Aliased())),
        (Tagged, ["Tagged", {"dry_run": True}, {}], Tagged(Frozen(True), Renamed())),
        (frozenset[Frozen], [{"dry_run": True}, {}], {Frozen(True), Frozen()}),
    ],
)
def test_a_key_is_checked_only_against_the_class_that_reads_it(hint, value, received):
    with pytest.warns(wharf.ArgumentConverted):
        assert deliver(hint, value) == received


class Parsed(Aliased):
    @pydantic.model_validator(mode="before")
    @classmethod
    def keep(cls, data):
        return data


class Lenient(Aliased):
    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"dryRun": data.pop("dry_run")} if "dry_run" in data else data


class Sweep(Aliased):
    kind: Literal["sweep"]


class Count(BaseModel):
    kind: Literal["count"]
    dry_run: bool = False


def reversing(item):
    items = Annotated[list[item], pydantic.AfterValidator(lambda items: items[::-1])]
    return pydantic.create_model("Reversed", items=(items, ...))


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (pydantic.RootModel[list[Aliased | None]], [None, {"dry_run": True}]),
        (reversing(Aliased | None), {"items": [None, {"dry_run": True}]}),
        (reversing(Sweep | Count), {"items": [{"kind": "sweep", "dry_run": True}, {"kind": "count"}]}),
    ],
)
def test_mixed_lists_do_not_hide_an_ignored_key(hint, value):
    with pytest.raises(wharf.BadArguments, match="dryRun"):
        deliver(hint, value)


@pytest.mark.parametrize(
    ("item", "items"),
    [(Lenient, [{"dry_run": True}, {}]), (Sweep | Count, [{"kind": "count", "dry_run": True}, {"kind": "sweep"}])],
)
def test_a_reordered_list_is_not_refused(item, items):
    with pytest.warns(wharf.ArgumentConverted):
        assert [each.dry_run for each in deliver(reversing(item), {"items": items}).items] == [False, True]
    assert "dry_run" in items[0]


class WithoutNone(Aliased):
    @pydantic.model_validator(mode="before")
    @classmethod
    def drop(cls, data):
        return {key: value for key, value in data.items() if value is not None}


@pytest.mark.parametrize(
    ("hint", "value"),
    [(Parsed, {"dry_run": True}), (WithoutNone, {"dry_run": None}), (list[Parsed], [{"dry_run": True}, {}])],
)
def test_a_key_that_is_left_to_a_validator_is_named_in_the_warning(hint, value):
    with pytest.warns(wharf.ArgumentConverted, match="may ignore the key 'dry_run', which it reads as 'dryRun'"):
        assert deliver(hint, value) == pydantic.TypeAdapter(hint).validate_python(value)


def test_the_alias_check_does_not_use_a_deprecated_field(recwarn):
    deliver(pydantic.create_model("Old", size=(int, Field(0, deprecated=True))), {})
    assert [each.category for each in recwarn] == [wharf.ArgumentConverted]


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
