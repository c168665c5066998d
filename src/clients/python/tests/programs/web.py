"""A web application that uses its Clerk during the import."""

import os

import distribkv as kv

clerk, key = kv.Clerk(os.environ["ADDRESS"], timeout=30), os.environ["KEY"]
clerk.increment(key, 0)


def application(_, start_response):
    clerk.get_many(["a", "b", "c", "d"])
    start_response("200 OK", [])
    return [b"%d" % clerk.increment(key)]
