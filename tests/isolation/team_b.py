"""Team B: a fixed workload, and a record of everything that it observes.

B creates the same set of objects under four tags: before and after A runs, each with names that A is given and with
secret names. All content is secret.
"""

import re
from typing import Any

from api import METHODS, Fields, Status, Stream, is_map, show
from node import HOUR, Node

SECRET = "zsecret"
BEFORE = ("old", f"{SECRET}1")
AFTER = ("new", f"{SECRET}2")
CATCH_ALL = f"b/{SECRET}-catch-all"
IDS = ("completed", "dead", "leased", "cancelled", "expired", "scheduled", "ready", "dependent", "debounced")
IDS += ("suspended", "child", "receiving", "paused")
SLEEP = {"name": "nap", "sleep": HOUR}
CONTENT = {"payload": SECRET.encode(), "kind": f"{SECRET}-kind", "labels": {"note": SECRET}}

# Fences and session epochs come from cluster-wide counters, like revisions. A dead letter's id ends in a revision,
# whose length counts towards sizes. A quota's memory ceiling depends on what all other queues use.
VOLATILE_FIELD = re.compile(r"revision$|^fence$|^epoch$|^(finished_|memory_\w*)?bytes$|_rate$|_age$|^time_to_drain$")
VOLATILE_TEXT = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|127\.0\.0\.1:\d+|(?<=#)\d+")
# Node status is public, and history is written asynchronously.
UNCOMPARED = ("ListNodes", "ListHistory", "SearchHistory", "GetJobHistory")


class TeamB:
    def __init__(self, node: Node) -> None:
        self.node = node
        self.client = node.team(f"team-b-{SECRET}", "b")
        self.record: dict[str, Any] = {}
        self.errors: list[str] = []
        self.phase = ""
        self.private: dict[str, str] = {}
        self.held: dict[str, Fields] = {}
        self.queues = [CATCH_ALL]
        self.streams: list[Stream] = []

    def before(self) -> None:
        self.phase = "setup"
        self.node.team("b-old-principal", "b")
        self.do("CreateQueue", name=CATCH_ALL)
        self.node.admin.require("CreateRoute", route={"name": CATCH_ALL, "glob": ">", "queue": CATCH_ALL})
        for pattern in ("b/old*", f"b/{BEFORE[1]}*"):
            self.node.admin.require("SetQuota", quota={"pattern": pattern, "max_queues": 99})
        for tag in BEFORE:
            self.create(tag)
        self.do("CreateQueue", name=f"b/{SECRET}-end")
        hello = {"session": "b-old-stream", "queues": [f"b/{SECRET}-end"], "max_in_flight": 1, "worker": SECRET}
        requests = {"Watch": {}, "Subscribe": {"glob": "b.>"}, "WatchAttributes": {}, "Work": {"hello": hello}}
        self.streams = [Stream(self.client, method, request) for method, request in requests.items()]
        for stream in self.streams:
            stream.wait()

    def after(self) -> None:
        self.phase = "state after A"
        self.observe()
        self.phase = "later call"
        for tag in AFTER:
            self.create(tag)
        for tag in BEFORE:
            self.finish(tag)
        self.phase = "final state"
        self.observe()
        self.phase = "stream"
        self.read_streams()
        self.note("webhooks", [path for path, _ in self.node.mock.requests if SECRET in path])

    def names(self, tag: str) -> dict[str, list[str]]:
        """The names under a tag, by the type of object."""
        names = {
            "queue": [f"b/{tag}-{name}" for name in ("jobs", "events", "paused", "sealed")],
            "id": [f"b-{name}" for name in IDS],
            "subject": [f"b.{tag}.paid"],
            "quota": [f"b/{tag}*"],
            "step": [SLEEP["name"]],
            "signal": ["go"],
            "key": ["b-key"],
            **{role: [f"b/{tag}-{role}"] for role in ("route", "alert", "schedule", "batch", "attribute")},
        }
        if tag in self.private:
            names["queue"] += [self.private[tag]] * 2
            names |= {"session": [f"b-{tag}-session", f"b-{tag}-stream"], "principal": [f"b-{tag}-principal"]}
        return names

    def secrets(self) -> list[str]:
        return [SECRET, *(name.rpartition("/")[2] for tag, name in self.private.items() if tag != BEFORE[0])]

    def create(self, tag: str) -> None:
        jobs, events, paused, sealed = self.names(tag)["queue"]
        hidden = f"b/{tag}-{SECRET}"
        settings = {"lease": HOUR, "keep_finished": HOUR, "history": "ALL", "history_details": True}
        for name in (hidden, jobs, paused, sealed):
            self.do("CreateQueue", name=name, settings=settings)
        self.do("CreateQueue", name=events, settings={**settings, "dead_letter_queue": hidden})
        self.private[tag] = self.client.require("CreateQueue", settings=settings).queue.name
        self.queues += [hidden, jobs, events, paused, sealed, self.private[tag]]
        self.do("PauseQueue", name=paused)
        self.do("SealQueue", name=sealed)
        self.do("OpenBatch", name=f"b/{tag}-batch", callback={"queue": hidden, **CONTENT})
        self.create_packages(tag, jobs)
        for queue, key in ((jobs, SECRET), (events, "b-key")):
            self.do("UpdateGroup", queue=queue, key=key, limits={"concurrency": 7})
            self.do("PauseGroup", queue=queue, key=key)
        self.submit(events, "b-dead", reply_to=paused)
        self.do("FailPackage", failed={**self.lease(tag, events), "message": SECRET, "permanent": True})

        for name, queue in ((f"b/{tag}-route", events), (hidden, self.private[tag])):
            self.do("CreateRoute", route={"name": name, "glob": f"b.{tag}.>", "queue": queue})
            # Only then does ListRoutePolicies return it.
            self.node.admin.call("UpdateRoutePolicy", name=name, required=True)
        self.do("Publish", subject=f"b.{tag}.paid", package={"id": f"{SECRET}-{tag}", **CONTENT})
        package = {"queue": hidden, **CONTENT}
        self.do("CreateSchedule", schedule={"name": f"b/{tag}-schedule", "cron": "0 0 29 2 *", "package": package})
        webhook = {"webhook": f"http://{self.node.mock.address}/{SECRET}", "webhook_secret": SECRET * 4}
        self.do("CreateAlert", alert={"name": f"b/{tag}-alert", "submit_refused": {"queue": jobs}, **webhook})
        self.do("CreateAlert", alert={"name": hidden, "package_died": {"queue": jobs}, "queue": hidden})
        self.do("SetAttribute", name=f"b/{tag}-attribute", value=SECRET.encode(), labels={"note": SECRET})

    def create_packages(self, tag: str, jobs: str) -> None:
        self.submit(jobs, "b-completed", reply_to=self.private[tag])
        self.do("CompletePackage", completion={**self.lease(tag, jobs), "result": SECRET.encode()})
        self.submit(jobs, "b-dead")
        held = self.lease(tag, jobs)
        self.do("RecordSteps", records=[{"held": held, "name": SLEEP["name"], "status": "COMPLETED", "order": 1}])
        self.do("FailPackage", failed={**held, "message": SECRET, "permanent": True})
        self.submit(jobs, "b-leased", reply_to=self.private[tag], batch=f"b/{tag}-batch")
        self.held[tag] = self.lease(tag, jobs)
        self.do("ExtendPackage", extension={**self.held[tag], "by": HOUR, "checkpoint": SECRET.encode()})
        step = {"name": SECRET, "status": "COMPLETED", "value": SECRET.encode()}
        self.do("RecordSteps", records=[{"held": self.held[tag], **step}])
        self.do("ReportProgress", held=self.held[tag], fraction=0.5, message=SECRET)
        self.submit(jobs, "b-suspended")
        child = {"queue": jobs, "id": "b-child", "delay": HOUR, **CONTENT}
        waits = [{"name": "go", "signal": "go"}, {"name": SECRET, "child": child}]
        self.do("SuspendPackage", held=self.lease(tag, jobs), waits=waits)
        self.submit(jobs, "b-receiving")
        waits = [SLEEP, {"name": SECRET, "message": "go"}]
        self.do("SuspendPackage", held=self.lease(tag, jobs), waits=waits, wake_on_any=True)
        for id, name in (("b-receiving", SECRET), ("b-leased", "go")):
            self.do("SendMessage", queue=jobs, id=id, name=name, value=SECRET.encode(), key="b-key")
        self.submit(jobs, "b-paused", group_key=f"{SECRET}-paused")
        self.do("ReleaseAndPause", **self.lease(tag, jobs), duration=HOUR)
        self.submit(jobs, "b-cancelled")
        self.do("CancelPackage", queue=jobs, id="b-cancelled", reason=SECRET)
        self.submit(jobs, "b-expired", ttl={"nanos": 1_000_000})
        self.do("WaitPackage", queue=jobs, id="b-expired")
        self.submit(jobs, "b-scheduled", delay=HOUR)
        self.submit(jobs, "b-ready", group_key="b-key")
        self.submit(jobs, "b-dependent", after=[{"queue": jobs, "id": "b-leased"}])
        self.submit(jobs, "b-debounced", unique_key="b-key", debounce={"delay": HOUR})

    def finish(self, tag: str) -> None:
        """Uses the objects that existed while A ran."""
        self.do("SignalPackage", queue=f"b/{tag}-jobs", id="b-suspended", name="go", value=SECRET.encode())
        self.do("EndSleep", queue=f"b/{tag}-jobs", id="b-receiving", step=SLEEP["name"])
        self.do("RequestCancellation", queue=f"b/{tag}-jobs", id="b-receiving", reason=SECRET, deadline=HOUR)
        self.do("RetryFromStep", queue=f"b/{tag}-jobs", id="b-dead", step=SLEEP["name"])
        self.do("ResumeGroup", queue=f"b/{tag}-events", key="b-key")
        self.do("SealBatch", name=f"b/{tag}-batch")
        self.do("CompletePackage", completion={**self.held[tag], "result": SECRET.encode()})
        self.do("Publish", subject=f"b.{tag}.paid", package={"id": f"{SECRET}-{tag}-again", **CONTENT})
        self.do("RedriveQueue", **{"from": f"b/{tag}-{SECRET}"})
        self.do("CompletePackage", completion=self.lease(tag, self.private[tag]))
        self.do("DeleteAttribute", name=f"b/{tag}-attribute")
        self.do("DeleteQueue", name=f"b/{tag}-sealed")

    def submit(self, queue: str, id: str, **options: Any) -> None:
        self.do("Submit", packages=[{"queue": queue, "id": id, **CONTENT, **options}], atomic=True)

    def lease(self, tag: str, queue: str) -> Fields:
        response = self.do("LeasePackages", session=f"b-{tag}-session", worker=SECRET, queues=[queue], max=1)
        for delivery in getattr(response, "deliveries", ()):
            return {"queue": queue, "id": delivery.package.id, "fence": delivery.fence}
        return {}

    def observe(self) -> None:
        for method in METHODS:
            if method.startswith("List") and method not in UNCOMPARED:
                self.note(method, self.plain(self.client.call(method)))
        self.note("GetAuth", self.plain(self.client.call("GetAuth")))
        for queue in self.queues:
            listed = self.client.call("ListPackages", queue=queue, page_size=1000)
            found = [package for package in getattr(listed, "packages", ()) if not is_shared(package)]
            full = [self.client.call("GetPackage", queue=queue, id=package.id, with_payload=True) for package in found]
            full += [self.client.call("ListSteps", queue=queue, id=package.id, with_values=True) for package in found]
            self.note(f"packages of {self.stable(queue)}", [self.plain(response) for response in full])
            if queue != CATCH_ALL:
                self.note(f"groups of {self.stable(queue)}", self.plain(self.client.call("ListGroups", queue=queue)))

    def read_streams(self) -> None:
        """Sends a last event to each stream, and records what precedes it."""
        last = f"{SECRET}-last"
        self.do("Publish", subject="b.end", package={"id": last}, queues=[f"b/{SECRET}-end"])
        self.do("SetAttribute", name=f"b/{last}")
        for stream in self.streams:
            stream.wait(lambda responses: any(last.encode() in each.SerializeToString() for each in responses))
            stream.close()
            events = [self.plain(response) for response in stream.responses if not is_shared(response)]
            is_heartbeat = ({}, {"bookmark": {}}).__contains__
            self.note(stream.method, [event for event in events if not is_heartbeat(event) and last not in str(event)])

    def do(self, method: str, /, **fields: Any) -> Any:
        response = self.client.call(method, **fields)
        if isinstance(response, Status):
            self.errors.append(f"{method} {fields}: {show(response)}")
        self.note(f"{method} #{len(self.record)}", self.plain(response))
        return response

    def note(self, what: str, value: Any) -> None:
        self.record[f"{self.phase}: {what}"] = value

    def stable(self, text: str) -> str:
        for tag, name in self.private.items():
            text = text.replace(name, f"private/<{tag}>")
        return VOLATILE_TEXT.sub("_", text)

    def plain(self, value: Any) -> Any:
        """Converts a response to plain values, without what may differ between runs."""
        if isinstance(value, Status):
            return self.stable(show(value))
        if isinstance(value, str | bytes):
            return self.stable(value if isinstance(value, str) else value.decode(errors="replace"))
        if not hasattr(value, "ListFields"):
            return value
        if value.DESCRIPTOR.name == "Timestamp":
            return "_"
        result: Fields = {}
        for field, item in value.ListFields():
            if VOLATILE_FIELD.search(field.name):
                continue
            if is_map(field):
                result[field.name] = {key: self.plain(item[key]) for key in sorted(item)}
            elif field.is_repeated:
                result[field.name] = sorted((self.plain(each) for each in item if not is_shared(each)), key=str)
            elif not (field.name == "stats" and value.name == CATCH_ALL):
                result[field.name] = self.plain(item)
        return result


def is_shared(value: Any) -> bool:
    """Whether this is something of A's that the administrator has allowed B to see."""
    match value.DESCRIPTOR.name if hasattr(value, "DESCRIPTOR") else None:
        case "WatchResponse":
            return is_shared(value.event.package)
        case "WatchAttributesResponse":
            return is_shared(value.event.attribute)
        case "Package":
            return value.queue == CATCH_ALL and value.labels.get("wharf.subject", "").startswith("a.")
        case "RoutePolicy":  # It counts the copies of A's publishes that the route has missed.
            return value.name == CATCH_ALL and not value.required
        case "Route" | "Alert" | "Schedule" | "Attribute":
            return value.name.startswith("private/")
        case "Reference":
            return value.name.startswith("private/") and value.type in (value.ROUTE, value.ALERT, value.SCHEDULE)
    return False
