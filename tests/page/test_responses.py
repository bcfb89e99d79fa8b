"""The page with constructed responses, for states that a small local ring does not have."""

from collections.abc import Callable
from typing import Any

import pytest
from playwright.sync_api import Page, expect

Json = dict[str, Any]


@pytest.fixture
def response(page: Page) -> Json:
    """A real response, extended to 100 nodes on 50 hosts. The page receives any changes to it with its next poll."""
    ring = page.request.get("/ui/ring.json").json()
    template = ring["members"][0] | {"owned": 10, "held": 31}
    ring["members"] = [
        template | {"name": f"sessions-{node}", "host": f"worker-{node // 2}.internal", "zone": f"eu-west-1{'abc'[node // 4 % 3]}"}
        for node in range(100)
    ]
    visited = [0, 1, 2, 4, 0, 8]
    outcomes = ["replica", "same-host", "same-zone", "replica", "same-node", "replica"]
    ring["owners"] = visited + [partition * 37 % 100 for partition in range(len(visited), 1024)]
    walk = page.request.get("/ui/partition.json?number=0").json() | {
        "steps": [{"partition": index, "member": member, "outcome": outcomes[index]} for index, member in enumerate(visited)],
        "replicas": [0, 4, 8],
        "fallbacks": [node for node in dict.fromkeys(ring["owners"]) if node not in (0, 4, 8)],
    }
    page.route("**/ring.json", lambda route: route.fulfill(json=ring))
    page.route("**/partition.json?*", lambda route: route.fulfill(json=walk))
    return ring


def test_hundred_nodes_with_hosts_and_zones(page: Page, response: Json, check_layout: Callable[[str], None]) -> None:
    for node in (57, 90):
        response["members"][node] |= {"down": True, "figures": None}
    response["without_quorum"] = [300, 301, 302, 700]
    page.goto("/ui")
    expect(page.locator("#members tr")).to_have_count(100)
    expect(page.locator("#members tr").first.locator("td")).to_contain_text(["sessions-57", "unreachable", "worker-28", "eu-west-1c"])
    expect(page.locator("#lost-ranges")).to_have_text("300–302, 700")
    expect(page.locator("#steps .outcome")).to_have_text([
        "replica 1: owner",
        "skipped: its host has a replica; fallback 1",
        "skipped: its zone has a replica; fallback 2",
        "replica 2: successor",
        "skipped: already a replica",
        "replica 3: successor",
    ])
    check_layout("hundred-nodes")


def test_latencies_come_from_the_increase_of_the_counters(page: Page, response: Json) -> None:
    busy, restarted, old_release = response["members"][:3]
    figures = busy["figures"]
    busy["figures"] = restarted["figures"] = figures | {"requests": 9000, "latency_buckets": [9000] + [0] * 14}
    old_release["figures"] = figures | {"requests": None, "latency_buckets": []}
    page.goto("/ui")
    rates = page.locator("[data-label='requests/s']")
    expect(rates.first).to_have_text("0")
    busy["figures"] = figures | {"requests": 9100, "latency_buckets": [9000, 0, 98] + [0] * 11 + [2]}
    restarted["figures"] = figures | {"requests": 0, "latency_buckets": [0] * 15}
    expect(page.locator("[data-label=median]").first).to_have_text("≤ 0.25 ms")
    expect(page.locator("[data-label=p99]").first).to_have_text("> 5000 ms")
    assert rates.nth(1).inner_text() in ("–", "0")
    assert rates.nth(2).inner_text() == "–"


def test_names_are_not_parsed_as_markup(page: Page, response: Json) -> None:
    response["members"][0] |= dict.fromkeys(["name", "host", "zone"], "<img src=x>")
    page.goto("/ui")
    expect(page.locator("#steps")).to_contain_text("<img src=x>")
    expect(page.locator("img")).to_have_count(0)


def test_node_without_a_ring_and_node_that_stops_responding(page: Page, response: Json) -> None:
    response["epoch"] = 0
    page.goto("/ui")
    expect(page.locator("#state")).to_have_text("No ring yet")
    page.route("**/ring.json", lambda route: route.abort())
    expect(page.locator("#state")).to_have_text("This node is not responding")
    page.unroute_all()
    expect(page.locator("#state")).to_have_text("Healthy")


def test_sick_node_is_named_with_its_reason(page: Page, response: Json) -> None:
    response["members"][57]["symptoms"] = {"SlowNetwork": "its network is slow"}
    page.goto("/ui")
    expect(page.locator("#state")).to_have_text("sessions-57 is sick")
    expect(page.locator("#detail")).to_have_text("sessions-57: its network is slow.")
    expect(page.locator("#members tr").first.locator("td")).to_contain_text(["sessions-57", "sick: SlowNetwork"])


def test_matrix_of_a_large_ring_has_its_slow_node(page: Page, check_layout: Callable[[str], None]) -> None:
    def link(target: int) -> Json:
        return {"mean_micros": 31_000 if target == 57 else 400, "p99_micros": 50_000, "is_marked": target == 57}

    diagnosis = {
        "findings": ["The network of sessions-57 is slow or loses packets. " * 3, "<b>A key</b> " + "x" * 200],
        "summary": "In the last 60 s, 100 nodes served 5000 requests.",
        "nodes": [f"sessions-{node}" for node in range(100)],
        "round_trips": [[None if source == target else link(target) for target in range(100)] for source in range(100)],
    }
    page.route("**/doctor.json", lambda route: route.fulfill(json=diagnosis))
    page.goto("/ui")
    expect(page.locator("#findings li")).to_have_text(diagnosis["findings"])
    expect(page.locator("#matrix th[scope=col]").last).to_have_text("sessions-57")
    expect(page.locator("#matrix .bad")).to_have_text(["31 slow"] * 11)
    check_layout("slow-node")
