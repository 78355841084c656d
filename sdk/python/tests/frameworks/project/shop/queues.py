import wharf

app = wharf.App(queues={"default": {"max_attempts": 2, "backoff": {"initial": 0.01}}})
