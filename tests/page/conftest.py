"""Fixtures: a ring of real nodes under load, a browser tab, and a check of the page's layout."""

import os
import shutil
from collections.abc import Callable, Iterator

import pytest
from local_ring import LocalRing
from playwright.sync_api import Browser, Page, expect, sync_playwright

expect.set_options(timeout=60_000)


@pytest.fixture(scope="session")
def ring(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalRing]:
    ring = LocalRing(tmp_path_factory.mktemp("page"))
    try:
        ring.wait_for_sample_keys()
        yield ring
    finally:
        ring.remove()


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu", "--disable-quic"])


@pytest.fixture
def page(browser: Browser, ring: LocalRing) -> Iterator[Page]:
    """A tab in which no script may fail, and nothing may be requested from another origin."""
    page = browser.new_page(base_url=ring.url, device_scale_factor=2 if os.environ.get("SHOTS") else 1)
    errors: list[str] = []
    urls: list[str] = []
    page.on("pageerror", lambda error: errors.append(error.message))
    page.on("request", lambda request: urls.append(request.url))
    yield page
    page.close()
    assert not errors
    assert all(url.startswith(ring.url) for url in urls)


@pytest.fixture
def check_layout(page: Page) -> Callable[[str], None]:
    """Checks that each part of the page is visible and fits a phone, a tablet and a desktop. The argument names the screenshots."""

    def check(name: str) -> None:
        for width in (375, 900, 1280):
            page.set_viewport_size({"width": width, "height": 800})
            for part in ("#state", "#facts", "#ring", "#key", "#members"):
                expect(page.locator(part)).to_be_visible()
            for part in page.locator("html, section").all():
                assert part.evaluate("part => part.scrollWidth <= part.clientWidth"), f"{part} overflows at {width} pixels"
            if directory := os.environ.get("SHOTS"):
                for scheme in ("dark", "light"):
                    page.emulate_media(color_scheme=scheme)
                    top = {"x": 0, "y": 0, "width": width, "height": 1800}
                    page.screenshot(path=f"{directory}/{name}-{width}-{scheme}.png", full_page=True, clip=top)

    return check
