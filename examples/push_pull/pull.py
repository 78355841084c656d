"""A worker that reverses letters and prints when it begins and ends each. Usage: pull.py SECONDS_PER_LETTER"""

import asyncio
import sys

import wharf

worker = wharf.Worker(concurrency=2)


@worker.handler("letters")
async def reverse(package: wharf.AsyncDelivery) -> str:
    print("begin", package.id, flush=True)
    await asyncio.sleep(float(sys.argv[1]))
    print("end", package.id, flush=True)
    return package.text()[::-1]


if __name__ == "__main__":
    worker.run()  # Returns once the queue is sealed and has no work left.
