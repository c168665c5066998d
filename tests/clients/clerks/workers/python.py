"""Makes the calls on its standard input through one Python Clerk. `../worker.py` defines the lines.

Its argument is `blocking` or `asyncio`.
"""

import asyncio
import logging
import signal
import sys
from os import environ
from queue import SimpleQueue
from threading import Lock, Thread
from typing import Any

import distribkv as kv

MANY_KEYS = 1100
OUTPUT = Lock()
# The acquired locks by their key and token.
LOCKS: dict[str, Any] = {}
ITERATORS: dict[str, Any] = {}


def settings() -> dict[str, Any]:
    ca, cert, key = (environ.get(f"CLERK_{name}") for name in ["CA", "CERT", "KEY"])
    return {
        "endpoints": environ["CLERK_ENDPOINTS"],
        "session_ttl": int(environ["CLERK_SESSION_TTL"]),
        "tls": kv.Tls(ca, cert, key) if ca else None,
        "user": environ.get("CLERK_USER"),
        "password": environ.get("CLERK_PASSWORD"),
    }


def call(clerk: kv.Clerk | kv.AsyncClerk, line: str) -> Any:
    _, seconds, operation, key, value = line.split()
    timeout = float(seconds)
    match operation:
        case "append":
            return clerk.append(key, value, timeout=timeout)
        case "increment":
            return clerk.increment(key, timeout=timeout)
        case "put":
            return clerk.put(key, value, timeout=timeout)
        case "put_with_ttl":
            return clerk.put(key, value, ttl=1, timeout=timeout)
        case "get":
            return clerk.get(key, timeout=timeout)
        case "delete":
            return clerk.delete(key, return_previous=True, timeout=timeout)
        case "txn":
            exists = kv.Condition.exists(key)
            return clerk.txn([exists], [kv.Append(key, value)], [kv.Put(key, value)], timeout=timeout)
        case "cancelled_append" if isinstance(clerk, kv.Clerk):
            return interrupted_append(clerk, key, value, timeout)
        case "cancelled_append" if isinstance(clerk, kv.AsyncClerk):
            return asyncio.wait_for(clerk.append(key, value), timeout)
        case "ping":
            return clerk.ping(timeout=timeout)
        case "put_many":
            items = {f"{key}{n}": str(n).zfill(int(value)) for n in range(MANY_KEYS)}
            return clerk.put_many(items, timeout=timeout)
        case "get_many":
            return clerk.get_many([f"{key}{n}" for n in range(MANY_KEYS)], timeout=timeout)
        case "wait":
            revision, _, text = value.partition(":")
            known = kv.KeyValue(key.encode(), text.encode(), 1, int(revision), 1)
            return clerk.wait_for_change(key, known if known.mod_revision else None)
        case "next_state":
            if value not in ITERATORS:
                ITERATORS[value] = clerk.states(key)
            return next(ITERATORS[value]) if isinstance(clerk, kv.Clerk) else anext(ITERATORS[value])
        case "lock" if isinstance(clerk, kv.Clerk):
            return kv.Lock.acquire(clerk, key, ttl=int(value), wait=timeout)
        case "lock" if isinstance(clerk, kv.AsyncClerk):
            return kv.AsyncLock.acquire(clerk, key, ttl=int(value), wait=timeout)
    lock = LOCKS[key + value.partition("/")[0]]
    write = [kv.Append(f"{key}/log", value)]
    match operation:
        case "locked_append":
            return lock.txn([], write)
        case "guarded_append":
            return clerk.txn([lock.guard], write, timeout=timeout)
        case "wait_lost":
            return lock.wait_lost()
        case "unlock":
            return lock.release()
    raise ValueError(f"unknown operation {operation}")


def interrupted_append(clerk: kv.Clerk, key: str, value: str, seconds: float) -> kv.AppendResult:
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        signal.setitimer(signal.ITIMER_REAL, seconds)
        return clerk.append(key, value)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def text_of(result: object) -> str:
    match result:
        case kv.AppendResult() | kv.PutResult():
            return str(result.version)
        case kv.DeleteResult():
            return text_of(result.previous)
        case kv.TxnResult():
            return text_of(result.results[0])
        case kv.KeyValue():
            return result.text
        case list():
            return ",".join(str(int(text_of(it))) for it in result)
        case None | True:
            return ""
    return str(result)


def report(line: str, result: object) -> None:
    number, _, operation, key, _ = line.split()
    match result:
        case kv.LockLostError() | kv.TxnResult(results=[]):
            outcome = f"lock_lost {result!r}"
        case kv.Error():
            outcome = f"{result.kind.value} {result!r}"
        case BaseException():
            outcome = f"outcome_unknown {result!r}"
        case kv.Lock() | kv.AsyncLock():
            LOCKS[f"{key}{result.token}"] = result
            outcome = f"ok {result.token}"
        case kv.KeyValue() | None if operation in ("wait", "next_state"):
            outcome = f"ok {result.mod_revision if result else 0}:{text_of(result)}"
        case _:
            outcome = f"ok {text_of(result)}"
    with OUTPUT:
        print(number, outcome, flush=True)


def serve_blocking() -> None:
    def answer(line: str) -> None:
        try:
            report(line, call(clerk, line))
        except (kv.Error, KeyboardInterrupt) as error:
            report(line, error)

    def read_lines() -> None:
        for line in sys.stdin:
            if " cancelled_append " in line:
                for_main_thread.put(line)
            else:
                Thread(target=answer, args=[line]).start()
        for_main_thread.put("")

    # A signal interrupts only the main thread.
    for_main_thread: SimpleQueue[str] = SimpleQueue()
    with kv.Clerk(**settings()) as clerk:
        Thread(target=read_lines, daemon=True).start()
        while line := for_main_thread.get():
            answer(line)


async def serve_asyncio() -> None:
    async def answer(line: str) -> None:
        try:
            report(line, await call(clerk, line))
        except (TimeoutError, kv.Error) as error:
            report(line, error)

    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    tasks: set[asyncio.Task[None]] = set()
    async with kv.AsyncClerk(**settings()) as clerk:
        async for line in lines:
            task = asyncio.create_task(answer(line.decode()))
            tasks.add(task)
            task.add_done_callback(tasks.discard)


logging.basicConfig()
logging.getLogger("distribkv").setLevel(logging.DEBUG)
if sys.argv[1] == "asyncio":
    asyncio.run(serve_asyncio())
else:
    serve_blocking()
