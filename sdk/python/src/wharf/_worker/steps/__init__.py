"""Durable steps. docs/adr/0037-durable-steps.md explains the algorithm.

A method of a delivery creates a `Call` (`calls`, `functions`, `waits`), which looks for its outcome in the `History`.
A driver (`blocking`, `asynchronous`) blocks the calling branch. Once all branches are blocked, it lets the `Scheduler`
resume one call, start functions or suspend the package. It also decides which branch has handled a failure.
`races` decides the winner of a `first`. After the handler, `invocation` starts a rollback or runs the `undos`.

Each module imports only from earlier rows, and `host` is all that they know of the delivery:

1. `history`, `host`, `internals`, `executors`
2. `calls`, `journal`, `idle`
3. `state`, `joins`
4. `functions`, `waits`, `races`
5. `scheduler`
6. `undos`
7. `run`
8. `blocking`, `asynchronous`
"""
