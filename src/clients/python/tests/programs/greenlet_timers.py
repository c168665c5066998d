"""Replies arrive from another thread while timers expire. The hub's count of watchers stays correct."""

import gevent

from distribkv._native import SimpleQueue, sleep, start_thread
from distribkv._threads import GeventReply

loop, replies = gevent.get_hub().loop, SimpleQueue()


def answer():
    while True:
        replies.get().set_result(None)


def wait(reply):
    while not reply.is_done:
        reply.wait(600)


def work():
    for _ in range(100):
        reply = GeventReply()
        replies.put(reply)
        wait(reply)
        gevent.sleep(0.0001)


start_thread(answer, ())
gevent.sleep(0.01)
before = loop.activecnt
gevent.joinall([gevent.spawn(work) for _ in range(50)], raise_error=True)
gevent.sleep(0.01)
assert loop.activecnt == before

# That race is rare. Its cause is not: the other thread must leave the count alone.
waiter = gevent.spawn(wait, reply := GeventReply())
gevent.sleep(0.01)
before = loop.activecnt
replies.put(reply)
sleep(0.2)
assert loop.activecnt == before
waiter.get()
