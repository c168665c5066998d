"""The fixtures of the status page's tests. `.ci/long page` runs them."""

import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from fleet import Fleet, Store

expect.set_options(timeout=30_000)


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    chromium = shutil.which("chromium")
    assert chromium, "chromium is not on the PATH"
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=chromium, args=["--disable-gpu", "--disable-quic"])


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """A tab. An exception of the script or a violation of the page's policy fails the test."""
    errors, messages = [], []
    with browser.new_page() as page:
        page.on("pageerror", lambda error: errors.append(error))
        page.on("console", lambda message: messages.append(message.text))
        yield page
        text = page.inner_text("body")
    assert errors + [message for message in messages if "Content Security Policy" in message] == []
    assert not any(word in text for word in ["NaN", "undefined", "Infinity"]), text


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Fleet]:
    program = Path(os.environ.get("PROGRAMS", "target/debug"), "kvserver")
    store = Store(program, ["--profile=dev"], ready_line="kvserver ready")
    with closing(Fleet(store, tmp_path)) as cluster:
        yield cluster
