"""The page of a real ring. The tests share the ring, and the last two scale it to five nodes."""

import re
from collections.abc import Callable

import pytest
from local_ring import LocalRing
from playwright.sync_api import Page, expect


def locate(page: Page, ring: LocalRing, key: str) -> None:
    """Enters a key, and checks that the page agrees with ANNULUS WHERE."""
    where = ring.where(key)
    page.fill("#key", key)
    expect(page.locator("#position")).to_contain_text(f"slot {where['slot']}, in partition {where['partition']}.")
    expect(page.locator("#marker")).to_have_text(str(where["partition"]))
    expect(page.locator("#steps li:has(b)")).to_contain_text(where["preference-list"])
    expect(page.locator("#lists dd > span")).to_have_text(where["preference-list"] + where["fallbacks"])


def test_hot_key_of_another_nodes_client(page: Page, ring: LocalRing, check_layout: Callable[[str], None]) -> None:
    key = "<b>hot</b>" + "x" * 150
    page.goto("/ui")
    cells = page.locator("#top-keys tr").first.locator("td")
    with ring.reading(2, key):
        expect(cells).to_contain_text([key, ring.where(key)["preference-list"][0]])
        check_layout("hot-key")
        # The key was still listed, so the layout check has covered the table.
        assert cells.first.text_content() == key


def test_healthy_ring(page: Page, ring: LocalRing, check_layout: Callable[[str], None]) -> None:
    page.goto("/ui")
    expect(page.locator("#state")).to_have_text("Healthy")
    expect(page.locator("#facts")).to_contain_text("3 copies of each key")
    expect(page.locator("#ring .total")).to_have_text("20,000")
    expect(page.locator("#members button")).to_have_text(["node-0", "node-1", "node-2"])
    # The figures of node 2 reach the page through node 0.
    ring.client(2).pipeline(transaction=False).get("a").get("b").get("c").execute()
    expect(page.locator("[data-label='requests/s']").first).to_have_text(re.compile(r"^[1-9]"))
    expect(page.locator("[data-label=p99]").last).to_contain_text("ms")
    check_layout("healthy")


def test_latency_and_expensive_requests(page: Page, ring: LocalRing, check_layout: Callable[[str], None]) -> None:
    client = ring.client(1)
    client.client_setname("<i>importer</i>")
    client.set("<b>large</b>", "x" * 2**20)
    client.delete("<b>large</b>")
    page.goto("/ui")
    expect(page.locator("#summary")).to_contain_text("3 nodes served")
    expect(page.locator("#matrix th[scope=row]")).to_have_text(["node-0", "node-1", "node-2"])
    expect(page.locator("#matrix td[title]")).to_have_count(6)
    row = page.locator("#expensive-requests tr", has_text="importer").first
    expect(row.locator("td")).to_contain_text(["SET", "<i>importer</i> 127.0.0.1 (default)", "<b>large</b>"])
    check_layout("latency")


def test_each_partition_is_drawn_at_its_position_by_its_owner(page: Page) -> None:
    page.goto("/ui")
    expect(page.locator(".owner")).to_have_count(3)
    drawn = page.locator(".owner").evaluate_all("""paths => Array.from({ length: 1024 }, (_, partition) => {
        const angle = (partition + 0.5) / 1024 * 2 * Math.PI;
        const points = [150, 166, 182].map(radius => new DOMPoint(radius * Math.sin(angle), -radius * Math.cos(angle)));
        return paths.findIndex(path => points.some(point => path.isPointInFill(point)));
    })""")
    assert drawn == page.request.get("/ui/ring.json").json()["owners"]


@pytest.mark.parametrize("key", ["greeting", "{user:7}:cart", " a&b=c#%20+ü/ ", "<img src=x onerror=fail()>"])
def test_any_text_is_located_as_a_key(page: Page, ring: LocalRing, key: str) -> None:
    page.goto("/ui")
    locate(page, ring, key)
    expect(page.locator("img")).to_have_count(0)


def test_rejected_key_shows_the_error_instead_of_a_walk(page: Page, ring: LocalRing) -> None:
    page.goto("/ui")
    page.fill("#key", "k" * 65_536)
    expect(page.locator("#position")).to_contain_text("key too large")
    expect(page.locator("#walk")).to_be_hidden()
    locate(page, ring, "k")
    expect(page.locator("#walk")).to_be_visible()


def test_clicks_select_a_partition_and_a_node(page: Page) -> None:
    page.goto("/ui")
    page.fill("#key", "greeting")
    size = page.locator("#ring").evaluate("ring => ring.clientWidth")
    page.click("#ring", position={"x": size * 0.08, "y": size / 2})
    expect(page.locator("#position b")).to_have_text(re.compile(r"partition 76[6-9]"))
    button = page.get_by_role("button", name="node-1")
    button.click()
    expect(page.locator(".owner:not(.faded)")).to_have_text(["node-1"])
    expect(button).to_be_focused()


def test_moving_partitions(page: Page, ring: LocalRing, check_layout: Callable[[str], None]) -> None:
    page.goto("/ui")
    page.fill("#key", "greeting")
    ring.run("scale", "5", "--no-wait")
    expect(page.locator("#state")).to_have_text(re.compile(r"Moving data: [3-9]\d"))
    page.reload()
    assert re.search(r"Moving data: [3-9]\d", page.locator("#state:has-text('Moving')").inner_text())
    expect(page.locator("#ring .moving")).to_be_visible()
    expect(page.locator("tr", has_text="node-4").locator(".flow")).to_contain_text("KiB/s")
    check_layout("moving")
    ring.run("scale", "5")
    expect(page.locator("#state")).to_have_text("Healthy")
    expect(page.locator("#ring .moving")).to_be_hidden()
    locate(page, ring, "greeting")
    check_layout("walk")


def test_nodes_that_are_down(page: Page, ring: LocalRing, check_layout: Callable[[str], None]) -> None:
    ring.run("scale", "5")
    has_quorum = {key: not {"node-3", "node-4"} <= set(ring.where(key)["preference-list"]) for key in map(str, range(100))}
    page.goto("/ui")
    with ring.paused(4):
        expect(page.locator("#state")).to_have_text("node-4 is unreachable")
        expect(page.locator("#detail")).to_contain_text("all keys are served")
        expect(page.locator("#ring .bad")).to_be_hidden()
        check_layout("node-down")
        with ring.paused(3):
            expect(page.locator("#state")).to_have_text(re.compile(r"No quorum for \d+ of 1,024 partitions"))
            expect(page.locator("#detail")).to_contain_text("may fail")
            expect(page.locator("#ring .bad")).to_be_visible()
            for expected in (True, False):
                locate(page, ring, next(key for key in has_quorum if has_quorum[key] == expected))
                expect(page.get_by_text("It has no quorum")).to_have_count(0 if expected else 1)
            check_layout("quorum-lost")
    expect(page.locator("#state")).to_have_text("Healthy")
