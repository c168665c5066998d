"""The threads of the operating system, also if gevent or eventlet has replaced them with greenlets."""

import importlib
import sys
from collections.abc import Callable
from typing import Any


def original(module: str, name: str) -> Any:
    if monkey := sys.modules.get("gevent.monkey"):
        return monkey.get_original(module, name)
    if patcher := sys.modules.get("eventlet.patcher"):
        return getattr(patcher.original(module), name)
    return getattr(importlib.import_module(module), name)


def is_gevent_active() -> bool:
    # Another thread may be importing the module.
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return is_patched is not None and (is_patched("socket") or is_patched("threading"))


# Unlike `threading.Thread.start`, this takes no lock, so a signal handler may call it at any point.
start_thread: Callable[[Callable[[], None], tuple[()]], int] = original("_thread", "start_new_thread")
thread_id: Callable[[], int] = original("_thread", "get_ident")
sleep: Callable[[float], None] = original("time", "sleep")
RLock = original("_thread", "RLock")
Local = original("_thread", "_local")
SimpleQueue = original("_queue", "SimpleQueue")
