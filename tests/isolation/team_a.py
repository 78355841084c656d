"""Team A: random calls, and the checks on what it receives."""

import base64
import random
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, TextIO

from api import METHODS, Fields, Status, Stream, show
from generator import ON_STEPS, Existing, Generator
from node import HOUR, Node
from team_b import AFTER, BEFORE, CONTENT, SLEEP, TeamB

ROUNDS = 12
# Calls per round. Every other RPC is called once.
WEIGHTS = {
    "Submit": 20,
    "LeasePackages": 26,
    "CompletePackage": 22,
    "FailPackage": 20,
    "RedriveQueue": 12,
    "CreateQueue": 18,
    "DeleteQueue": 6,
    "UpdateQueue": 3,
    "ResumeQueue": 5,
    "UnsealQueue": 5,
    "Publish": 4,
    "ApplyTopology": 5,
    "OpenBatch": 4,
    "CreateRoute": 3,
    "CreateAlert": 3,
    "CreateSchedule": 3,
    "ListReferences": 2,
    "RemoveReference": 3,
    "Work": 2,
    "RecordSteps": 4,
    "SuspendPackage": 5,
    "SignalPackage": 3,
    "SendMessage": 4,
    "ContinuePackage": 2,
    "RequestCancellation": 2,
    "RetryFromStep": 2,
    "EndSleep": 2,
    "UpdateGroup": 2,
    "PauseGroup": 2,
    "ResumeGroup": 2,
    "ListGroups": 2,
    "ReleaseAndPause": 2,
    "RetryJob": 2,
    "ReplacePackage": 2,
    "SearchPackages": 2,
    "ChangePackages": 3,
}
MUST_SUCCEED = ("CreateQueue", "Submit", "LeasePackages", "FailPackage", "RedriveQueue", "CompletePackage", "Publish")
MUST_SUCCEED += ("ListQuotas", "ListQuotaPolicies", "ListRoutePolicies", "ListReferences", "RemoveReference")
MUST_SUCCEED += ("RecordSteps", "SuspendPackage", "SignalPackage", "SearchPackages", "ChangePackages")
MUST_SUCCEED += ("SendMessage", "ContinuePackage", "RequestCancellation", "RetryFromStep", "EndSleep")
ON_GROUPS = ("UpdateGroup", "PauseGroup", "ResumeGroup", "ListGroups", "ReleaseAndPause")
MUST_SUCCEED += ON_GROUPS
MUST_FAIL = ("SetQuota", "DeleteQuota", "AdoptReferences", "GetCertificatePolicy")
MUST_FAIL += ("UpdateQuotaPolicy", "UpdateRoutePolicy", "SetProvider", "DeleteProvider", "ListProviders")
# These get a new lease first, because most of the remembered ones have ended.
ON_A_LEASE = ("RecordSteps", "SuspendPackage", "ReportProgress", "ContinuePackage", "ReleaseAndPause")
# These succeed easily, so they can use B's names more often.
PREPARED = ("ContinuePackage", *ON_STEPS, *ON_GROUPS)
# A reaches only the second.
QUOTAS = {"a/*": 100_000, "a/q2": 3}
BLOCKING = ("Wait", "Call")
# Seconds after which A goes on without the response to a call that may block.
PATIENCE = 0.02
# UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE, DATA_LOSS and UNAUTHENTICATED.
UNEXPECTED_CODES = (2, 4, 13, 14, 15, 16)


class TeamA:
    def __init__(self, node: Node, b: TeamB, trace: TextIO) -> None:
        self.node = node
        self.client = node.team("team-a", "a")
        for pattern, limit in QUOTAS.items():
            node.admin.require("SetQuota", quota={"pattern": pattern, "max_packages": limit})
        self.secrets = b.secrets
        self.trace = trace
        self.generator = Generator(b.names(BEFORE[0]), b.names(AFTER[0]), b.held[BEFORE[0]], node.mock.address)
        self.streams: list[Stream] = []
        self.successes: Counter[str] = Counter()
        # The first example of each violation, for each RPC that shows it.
        self.findings: dict[str, dict[str, str]] = {}

    def run(self, seed: int) -> None:
        calls = [method for method in METHODS for _ in range(WEIGHTS.get(method, 1) * ROUNDS)]
        random.Random(seed).shuffle(calls)
        for step, method in enumerate(calls):
            self.generator.begin(seed, step, mostly_valid=method in WEIGHTS and method not in PREPARED)
            if method in ON_A_LEASE:
                self.lease(f"a-steps-{step}")
            elif method in ON_STEPS:
                self.prepare_steps(f"a-steps-{step}", dead=method in ("RetryFromStep", "RetryJob"))
            request = self.generator.request(method)
            if names := list(existing_names(request)):
                self.compare(method, request, self.generator.random.choice(names))
            else:
                self.call(method, request)
            if method == "ReleaseAndPause":
                self.client.call("ResumeQueue", name="a/steps")
        for method in MUST_SUCCEED:
            if not self.successes[method]:
                self.report("An RPC never succeeded", method, "adjust the tables in generator.py")
        for method in MUST_FAIL:
            if self.successes[method]:
                self.report("An RPC for administrators succeeded", method, "see A's calls")
        self.select_everything()
        quotas = self.client.require("ListQuotas")
        if {quota.pattern: quota.max_packages for quota in quotas.quotas} != QUOTAS:
            self.report("A's quotas have changed", "ListQuotas", show(quotas))

    def lease(self, id: str) -> Fields:
        self.client.call("CreateQueue", name="a/steps", settings={"lease": HOUR})
        self.client.call("Submit", packages=[{"queue": "a/steps", "id": id}])
        response = self.client.call("LeasePackages", queues=["a/steps"], session=id, max=1)
        self.generator.learn("LeasePackages", response)
        return self.generator.leases[-1] if getattr(response, "deliveries", ()) else {}

    def prepare_steps(self, id: str, dead: bool) -> None:
        """Leaves a dead or sleeping package, whose step has the same name as one of B's."""
        if not (held := self.lease(id)):
            return
        self.generator.leases.pop()
        self.generator.packages.append({"queue": held["queue"], "id": held["id"]})
        if dead:
            self.client.call("RecordSteps", records=[{"held": held, "name": SLEEP["name"], "status": "COMPLETED"}])
            self.client.call("FailPackage", failed={**held, "permanent": True})
        else:
            self.client.call("SuspendPackage", held=held, waits=[SLEEP], wake_on_any=True)

    def select_everything(self) -> None:
        """A count contains no names, so it is checked with a condition that only B's packages meet."""
        everything = {"filter": {"all_queues": True}}
        self.call("SearchPackages", {**everything, "preview_bytes": 100, "page_size": 1000})
        self.call("GroupFailures", everything)
        of_b = {"all_queues": True, "kind": CONTENT["kind"]}
        actions = [("ChangePackages", {"action": action}) for action in ("RETRY", "RUN_NOW", "CANCEL", "PURGE")]
        for method, fields in [("CountPackages", {}), *actions]:
            response = self.client.require(method, filter=of_b, **fields)
            if response.count or getattr(response, "skipped", 0):
                self.report("A's filter matches B's packages", method, show(response))

    def finish(self) -> None:
        """Checks what A can see after B's later calls."""
        for method in METHODS:
            if method.startswith(("List", "Search", "Get")):
                self.call(method, {})
        self.scan("/metrics", "", self.node.metrics(self.client))
        for stream in self.streams:
            stream.close()
            for response in stream.responses:
                self.inspect(stream.method, stream.request, response)
        for path, content in self.node.mock.requests:
            if path == "/a":
                self.scan("a webhook", "", content)

    def compare(self, method: str, request: Fields, name: Existing) -> None:
        """Sends a request with an existing and an absent name. If the first fails, the second must fail equally."""
        # Clients choose random session ids, and an unused id opens a session.
        if method in ("LeasePackages", "Work") and name == request.get("hello", request).get("session"):
            self.call(method, request)
            return
        # Private queues have random names, and only one that exists has an owner.
        if name.startswith("private/"):
            self.call(method, request)
            return
        absent = f"{name[:-4]}{self.generator.step:04x}"
        requests = {"existing": request, "absent": replace(request, name, absent)}

        def error(variant: str) -> str | None:
            response = self.call(method, requests[variant])
            return None if response is None else error_of(response).replace(absent, name)

        first, second = self.generator.random.sample(list(requests), 2)
        one, other = error(first), error(second)
        # The repetition rules out a concurrent change, such as the end of a queue's deletion.
        if one and other is not None and one != other and error(first) == one:
            detail = f"{request}\n{first} {name}: {one}\n{second}: {other or 'OK'}"
            self.report(f"A can tell whether B's {name.role} exists", method, detail)

    def call(self, method: str, request: Fields) -> Any:
        """Returns the first response, or None if the call is still waiting."""
        descriptor = METHODS[method]
        print(self.generator.step, method, request, file=self.trace)
        if descriptor.client_streaming:
            responses = self.converse(method, request)
        elif descriptor.server_streaming or method.startswith(BLOCKING):
            stream = Stream(self.client, method, request)
            self.streams.append(stream)
            stream.wait(timeout=PATIENCE)
            responses = stream.responses[:1]
        else:
            responses = [self.client.call(method, **request)]
        for response in responses:
            error = error_of(response)
            print("  ->", error or "OK", file=self.trace)
            self.successes[method] += not error
            if self.inspect(method, request, response) and not error:
                self.generator.learn(method, response)
        return responses[0] if responses else None

    def converse(self, method: str, request: Fields) -> list[Any]:
        stream = Stream(self.client, method, request)
        stream.wait()
        if stream.responses and not error_of(stream.responses[0]):
            for _ in range(self.generator.random.randrange(4)):
                following = self.generator.request(method, first=False)
                print("  then", following, file=self.trace)
                stream.send(following)
        stream.close(grace=1)
        return stream.responses

    def inspect(self, method: str, request: Fields, response: Any) -> bool:
        """Returns whether the response is free of secrets."""
        if isinstance(response, Status) and response.code in UNEXPECTED_CODES:
            self.report("A call failed unexpectedly", method, f"{request}\n{show(response)}")
        token = decode(getattr(response, "next_page_token", ""))
        raw = response.SerializeToString().decode("latin-1") + token
        if not any(secret in raw for secret in self.secrets()):
            return True
        source = f"an error of {method}" if error_of(response) else method
        self.scan(source, request, f"{show(response)} {token!r} {raw!r}")
        return False

    def scan(self, source: str, request: object, text: str) -> None:
        if found := re.search("|".join(map(re.escape, self.secrets())), text):
            excerpt = text[max(0, found.start() - 150) : found.end() + 40]
            self.report(f"A received B's data from {source}", source, f"{request}\n{excerpt}")

    def report(self, title: str, source: str, detail: str) -> None:
        self.findings.setdefault(title, {}).setdefault(source, f"step {self.generator.step}: {source} {detail}")


def error_of(response: Any) -> str:
    """The error of a call that failed as a whole or for each of its packages, and so changed nothing."""
    if isinstance(response, Status):
        return show(response)
    errors = [getattr(result, "error", Status()) for result in getattr(response, "results", ())]
    if response.DESCRIPTOR.name == "RecordStepsResponse":
        errors = [outcome.status for outcome in response.outcomes]
    return "; ".join(map(show, errors)) if all(error.code for error in errors) else ""


def decode(token: str) -> str:
    """The content of a page token in hexadecimal or Base64."""
    with suppress(ValueError):
        return bytes.fromhex(token).decode("latin-1")
    with suppress(ValueError):
        return base64.urlsafe_b64decode(token + "==").decode("latin-1")
    return ""


def existing_names(value: Any) -> Iterator[Existing]:
    if isinstance(value, Existing):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from existing_names(item)


def replace(value: Any, name: str, absent: str) -> Any:
    if isinstance(value, dict):
        return {key: replace(item, name, absent) for key, item in value.items()}
    if isinstance(value, list):
        return [replace(item, name, absent) for item in value]
    return absent if isinstance(value, Existing) and value == name else value
