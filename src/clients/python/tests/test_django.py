"""The cache backend for Django, on a real node."""

import asyncio
import re
import secrets
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from django.core.cache import CacheKeyWarning
from django.core.exceptions import ImproperlyConfigured

import distribkv as kv
from distribkv import django as backend

PACKAGE = Path(__file__).resolve().parent.parent


def new_cache(address, **options):
    return backend.Cache(address, {"OPTIONS": {"timeout": 30, "prefix": secrets.token_hex(), **options}})


@pytest.fixture
def cache(address):
    yield new_cache(address)
    while backend._clerks:
        backend._clerks.popitem()[1].close()


def ttl_of(cache, key):
    return cache.clerk.get_ttl(cache._key(key, None)).ttl


def test_values_keep_their_types(cache):
    values = [None, True, 0, -1, 2**62 - 1, -(2**62), 2**62, 1.5, "7", b"8", b"", {"a": [1]}]
    data = dict(enumerate(values))
    assert asyncio.run(cache.aset_many({**data, "large": bytes(2 << 20)})) == ["large"]
    assert repr(asyncio.run(cache.aget_many([*data, "large"]))) == repr(data)
    assert cache.get(0, "default") is None and 0 in cache and not cache.has_key(0, version=2)
    assert not cache.add(0, "other") and cache.delete(0) and not cache.delete(0)
    asyncio.run(cache.adelete_many(data))
    assert cache.get_many(data) == {}


@pytest.mark.parametrize("size", [1 << 20, 5 << 20])
def test_a_value_that_is_too_large_leaves_no_old_one(cache, size):
    large, long = bytes(size), "k" * 5000
    keys = ["set", "aset", "many", "amany", "add", "small"]
    cache.set_many(dict.fromkeys(keys, "old"))
    cache.set("set", large)
    asyncio.run(cache.aset("aset", large))
    with pytest.warns(CacheKeyWarning):
        assert cache.set_many({"many": large, "small": "new", long: large}) == ["many", long]
    with pytest.warns(CacheKeyWarning):
        pytest.raises(kv.LimitExceededError, cache.set, long, 1)
    assert asyncio.run(cache.aset_many({"amany": large})) == ["amany"]
    assert not cache.add("add", large) and not asyncio.run(cache.aadd("missing", large))
    assert cache.get_or_set("missing", large) == large
    assert cache.get_many([*keys, "missing"]) == {"add": "old", "small": "new"}


def test_the_largest_value_is_stored(cache):
    overhead = len(backend.encode(bytes(1 << 20))) - (1 << 20)
    largest = bytes((1 << 20) - overhead)
    cache.set("k", largest)
    assert cache.get("k") == largest
    assert cache.set_many({"k": largest + b"x"}) == ["k"] and "k" not in cache


def test_a_session_that_outgrows_the_cache_comes_from_the_database(address):
    source = f"""
import django, django.conf, django.core.management
django.conf.settings.configure(
    CACHES={{"default": {{"BACKEND": "distribkv.django.Cache", "LOCATION": "{address}"}}}},
    DATABASES={{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}}},
    INSTALLED_APPS=["django.contrib.sessions"],
    SECRET_KEY="test",
)
django.setup()
django.core.management.call_command("migrate", verbosity=0)
from django.contrib.sessions.backends.cached_db import SessionStore
session = SessionStore()
for data in [{{"role": "admin"}}, {{"role": "guest", "cart": "x" * (1 << 20)}}]:
    session.update(data)
    session.save()
    print(SessionStore(session.session_key)["role"])
"""
    command = [sys.executable, "-c", source]
    assert subprocess.check_output(command, cwd=PACKAGE, text=True, timeout=60) == "admin\nguest\n"


def test_timeouts(cache):
    assert cache.add("k", 1) and 200 < ttl_of(cache, "k") < 400
    assert cache.touch("k", None) and ttl_of(cache, "k") is None
    assert cache.touch("k", 10**12) and ttl_of(cache, "k") > 10**9
    cache.set_many({"set": 1, "many": 1, "touch": 1})
    cache.set("set", 2, 0)
    cache.set_many({"many": 2}, -1)
    assert cache.touch("touch", 0) and not cache.touch("touch")
    assert cache.add("add", 2, 0) and not cache.add("k", 2, 0)
    assert cache.get_many(["k", "set", "many", "touch", "add"]) == {"k": 1}


def test_incr_is_atomic_and_keeps_the_time_to_live(cache):
    cache.set("n", -20, 9000)
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(cache.incr, ["n"] * 40)) == list(range(-19, 21))
    assert asyncio.run(cache.adecr("n", 25)) == -5 and ttl_of(cache, "n") > 8000
    cache.set_many({"text": "1", "full": 2**62 - 1})
    pytest.raises(ValueError, cache.incr, "missing")
    pytest.raises(TypeError, cache.incr, "text")
    pytest.raises(TypeError, cache.incr, "n", 0.5)
    pytest.raises(kv.LimitExceededError, cache.incr, "full")
    pytest.raises(kv.LimitExceededError, cache.incr, "n", 2**62)


def test_incr_does_not_revive_a_key_that_ends_during_the_call(cache, monkeypatch):
    increment = kv.Clerk.increment

    def too_late(clerk, key, amount, ttl):
        clerk.delete(key)
        return increment(clerk, key, amount, ttl=ttl + 3600)

    monkeypatch.setattr(kv.Clerk, "increment", too_late)
    cache.set("n", 5)
    pytest.raises(ValueError, cache.incr, "n")
    assert cache.get("n") is None and "n" not in cache and cache.get_many(["n"]) == {}
    assert not cache.touch("n") and not cache.delete("n")
    assert cache.add("n", 7) and cache.get("n") == 7


def test_backends_share_a_clerk_and_clear_only_their_prefix(cache, address):
    other = new_cache(address)
    assert other.clerk is cache.clerk is not new_cache([address], timeout=31).clerk
    cache.set("k", 1)
    other.set("k", 2)
    other.clear()
    other.close()
    assert (cache.get("k"), other.get("k")) == (1, None)
    cache.clerk.close()
    pytest.raises(kv.Error, cache.set_many, {"k": 1})


@pytest.mark.parametrize("options", [{"prefix": ""}, {"MAX_ENTRIES": 5}, {"user": "app"}])
def test_invalid_options(address, options):
    pytest.raises(ImproperlyConfigured, new_cache, address, **options)


def test_the_manual(address):
    page = (PACKAGE.parents[2] / "proto/django.md").read_text()
    settings, usage, output = re.findall(r"```(?:python|text)\n(.*?)```", page, re.DOTALL)
    source = f"""
import sys, distribkv
assert "django" not in sys.modules
{settings}
import django.conf
django.conf.settings.configure(CACHES=CACHES)
{usage}"""
    command = [sys.executable, "-c", re.sub(r"localhost:1000\d", address, source)]
    assert subprocess.check_output(command, cwd=PACKAGE, text=True, timeout=60) == output
