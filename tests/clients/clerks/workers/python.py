"""Makes the calls on its standard input through one Python Clerk. `../worker.py` defines the lines.

Its argument is `blocking` or `asyncio`.
"""

import asyncio
import sys
from os import environ
from threading import Lock, Thread
from typing import Any

from distribkv import AppendResult, AsyncClerk, Clerk, Error, KeyValue, PutResult, Tls

OUTPUT = Lock()


def settings() -> dict[str, Any]:
    plain = {"endpoints": environ["CLERK_ENDPOINTS"], "session_ttl": int(environ["CLERK_SESSION_TTL"])}
    if "CLERK_USER" not in environ:
        return plain
    tls = Tls(environ["CLERK_CA"], environ["CLERK_CERT"], environ["CLERK_KEY"])
    return plain | {"tls": tls, "user": environ["CLERK_USER"], "password": environ["CLERK_PASSWORD"]}


def call(clerk: Clerk | AsyncClerk, line: str) -> Any:
    _, timeout, operation, key, value = line.split()
    match operation:
        case "append":
            return clerk.append(key, value, timeout=int(timeout))
        case "increment":
            return clerk.increment(key, timeout=int(timeout))
        case "put":
            return clerk.put(key, value, timeout=int(timeout))
        case "put_with_ttl":
            return clerk.put(key, value, ttl=1, timeout=int(timeout))
        case "get":
            return clerk.get(key, timeout=int(timeout))
    raise ValueError(f"unknown operation {operation}")


def report(line: str, result: object) -> None:
    match result:
        case Error():
            outcome = f"{result.kind.value} {result!r}"
        case AppendResult() | PutResult():
            outcome = f"ok {result.version}"
        case KeyValue():
            outcome = f"ok {result.text}"
        case None:
            outcome = "ok "
        case _:
            outcome = f"ok {result}"
    with OUTPUT:
        print(line.split()[0], outcome, flush=True)


def serve_blocking() -> None:
    def answer(line: str) -> None:
        try:
            report(line, call(clerk, line))
        except Error as error:
            report(line, error)

    with Clerk(**settings()) as clerk:
        for line in sys.stdin:
            Thread(target=answer, args=[line]).start()


async def serve_asyncio() -> None:
    async def answer(line: str) -> None:
        try:
            report(line, await call(clerk, line))
        except Error as error:
            report(line, error)

    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    tasks: set[asyncio.Task[None]] = set()
    async with AsyncClerk(**settings()) as clerk:
        async for line in lines:
            task = asyncio.create_task(answer(line.decode()))
            tasks.add(task)
            task.add_done_callback(tasks.discard)


if sys.argv[1] == "asyncio":
    asyncio.run(serve_asyncio())
else:
    serve_blocking()
