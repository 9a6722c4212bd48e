"""The frame, and the views overview, space and load."""

import re
import signal
from urllib.error import HTTPError

import pytest
from harness.members import encode
from playwright.sync_api import expect
from store import HOSTILE, eventually

BRIGHTNESS = "() => Number(getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0])"
RATES = """() => [document.querySelectorAll("#stats .figure")[2], document.querySelectorAll("#members td.number")[1]]
    .map((element) => element.textContent)"""


def heading(page):
    return page.get_by_role("heading", level=1)


def test_pages_follow_the_loss_of_quorum(page, start_store):
    name = "<img src onerror>"
    store = start_store(names=(name, "b", "c"))
    store.put("key", "kept")
    address = store.console()
    page.goto(address)
    members = page.get_by_role("region", name="Members")
    expect(members.get_by_text("Healthy")).to_have_count(3)
    expect(members.get_by_text("Leader", exact=True)).to_have_count(1)
    expect(members).to_contain_text(name)
    expect(page.locator(".chart .line").first).to_be_attached()

    for member in store.members[1:]:
        member.kill()
    expect(members.get_by_text("Unreachable")).to_have_count(2)
    expect(page.get_by_role("alert")).to_contain_text("No quorum")

    page.get_by_role("link", name="Keys", exact=True).click()
    expect(page.get_by_text("Possibly stale")).to_be_visible()
    page.get_by_role("treeitem", name="key").click()
    page.get_by_role("button", name="Show value").click()
    expect(page.locator(".lines")).to_have_text("kept")

    store.members[0].kill()
    page.reload()
    expect(page.get_by_role("heading", name="The cluster is unreachable")).to_be_visible()
    store.sandbox.processes["console"].send_signal(signal.SIGTERM)
    expect(page.get_by_text("The console has stopped.")).to_be_visible()


def test_overview_updates_while_text_is_selected(page, start_store):
    store = start_store(names=("a", "b", "c"))
    page.goto(store.console())
    members = page.get_by_role("region", name="Members")
    expect(members.get_by_text("Healthy")).to_have_count(3)
    cluster_id = page.locator("#head code")
    cluster_id.select_text()
    name = members.get_by_role("row").filter(has_text="Leader").locator("b").text_content()

    next(member for member in store.members if member.name == name).kill()
    dead = members.get_by_role("row").filter(has_text="Unreachable")
    expect(dead.locator("b")).to_have_text(name)
    expect(dead.get_by_text("Leader", exact=True)).to_have_count(0)
    assert page.evaluate("getSelection().toString()") == cluster_id.text_content()


def test_page_without_updates_is_not_live(page, store):
    page.goto(store.console())
    console = store.sandbox.processes["console"]
    console.send_signal(signal.SIGSTOP)
    try:
        expect(page.locator("#pause")).to_have_text("Not updating")
    finally:
        console.send_signal(signal.SIGCONT)
    expect(page.locator("#pause")).to_have_text("Live")


def test_stale_mark_ends_with_the_stale_content(page, start_store):
    store = start_store(names=("a", "b", "c"))
    store.put_all(["app/old", "web/old"])
    survivor, *others = store.members
    eventually("a has the keys", lambda: "kvs" in store.call("kv/range", key=encode("app/old")))
    address = store.console()
    for member in others:
        member.kill()
    eventually("the quorum is lost", lambda: "No quorum" in store.get(address + "health"))
    page.goto(address + "keys")
    expect(page.get_by_text("Possibly stale")).to_be_visible()
    page.get_by_role("treeitem", name="app/").click()
    page.get_by_role("treeitem", name="old").click()
    expect(page.get_by_role("group", name="Version 1")).to_be_visible()

    # The others take a write that the page has not seen.
    console = store.sandbox.processes["console"]
    console.send_signal(signal.SIGSTOP)
    try:
        for member in others:
            member.start()
        survivor.wait_healthy()
        store.put_all(["app/new", "app/old"])
    finally:
        console.send_signal(signal.SIGCONT)
    expect(page.get_by_text("Possibly stale")).to_be_hidden()
    expect(page.locator("#tree .name")).to_have_text(["app/", "new", "old", "web/"])
    expect(page.get_by_role("group", name="Version 2")).to_be_visible()


def test_treemap_leads_to_a_key(page, start_store, tmp_path):
    quotas = tmp_path / "quotas.yaml"
    quotas.write_text("quotas:\n  - prefix: app/\n    keys: 100\n")
    store = start_store(flags=[f"--quorate-quota-file={quotas}"])
    address = store.console()
    page.goto(address + "space")
    expect(page.get_by_text("The store is empty.")).to_be_visible()

    markup = HOSTILE[1]
    store.put_all([f"app/{markup}/{number}" for number in range(8)], "x" * 5000)
    store.put_all(["app/small/1", "app/small/2", *(f"{text}/key" for text in HOSTILE)], "x" * 1000)
    store.put(f"app/{markup}/3", "x" * 20_000)
    page.reload()
    expect(page.get_by_role("region", name="Quotas")).to_contain_text(re.compile(r"app/.*10 of 100", re.DOTALL))
    treemap = page.locator(".treemap")
    treemap.get_by_role("link", name="app/").click()
    parts = page.get_by_role("region", name="Table of the parts").locator("tbody th")
    expect(parts).to_have_text([f'"{markup}/"', "small/"])
    treemap.get_by_role("link", name=markup).click()
    page.locator("#keys").get_by_role("link").first.click()
    expect(page.locator("#details h2")).to_have_text(f'"app/{markup}/3"')
    expect(page.get_by_text("Possibly stale")).to_be_hidden()


def test_full_prefix_raises_a_banner(page, start_store, tmp_path):
    quotas = tmp_path / "quotas.yaml"
    quotas.write_text("quotas: [{prefix: 'logs/<b>', bytes: 10000}, {prefix: soft/, keys: 1, warnOnly: true}]")
    store = start_store(flags=[f"--quorate-quota-file={quotas}"])
    store.put_all(["logs/<b>1", "soft/1", "soft/2"], "x" * 6000)
    page.goto(store.console())
    expect(page.locator("#health")).to_have_text("Healthy")

    with pytest.raises(HTTPError, match="429"):
        store.put("logs/<b>2", "x" * 6000)
    banner = page.get_by_role("alert").locator("#banners")
    expect(banner).to_contain_text("The quota of logs/<b> refuses writes. The prefix has 6.1 kB of 10 kB.")
    expect(page.locator("#health")).to_have_text("Quota reached")

    # A console that starts after the refusal has the banner on its first page.
    page.goto(store.console())
    assert "refuses writes" in banner.text_content()
    banner.get_by_role("link", name="Find what fills it").click()
    expect(page.get_by_role("region", name="Table of the parts")).to_contain_text("6.1 kB")
    store.delete("logs/<b>1")
    expect(banner).to_be_empty()
    expect(page.locator("#health")).to_have_text("Healthy")


def test_overview_shows_one_sample(page, store):
    page.goto(store.console())
    rates = set()

    def has_seen_three_rates():
        # The load grows with each new rate.
        for _ in range(1 + 5 * len(rates)):
            store.put("key")
        page.reload()
        top, row = page.evaluate(RATES)
        assert top == f"{row} per second"
        rates.add(row)
        return len(rates - {"–"}) >= 3

    eventually("the rate changes", has_seen_three_rates)


def test_address_works_without_its_slash(page, store):
    address = store.console()
    page.goto(address.removesuffix("/"))
    expect(page).to_have_url(address)
    expect(heading(page)).to_have_text("Overview")


def test_load_sorts_and_names_users(page, store):
    user = HOSTILE[0]
    store.enable_users({user: ["often/"]})
    store.put(f"{HOSTILE[1]}/key", "x" * 100_000)
    store.log_in(user)
    for _ in range(30):
        store.call("kv/range", key=encode("often/key"))
    page.goto(store.console("--user=root:secret") + "load?window=60")
    prefixes = page.locator("#prefixes tbody th")
    expect(prefixes.first).to_contain_text("often/")
    expect(page.locator("#clients")).to_contain_text(user)

    page.locator("#prefixes").get_by_role("link", name="Written").press("Enter")
    expect(prefixes.first).to_contain_text(HOSTILE[1])
    expect(page.locator("#prefixes [aria-sort]")).to_contain_text("Written")
    expect(page.locator("#prefixes").get_by_role("link", name="Written")).to_be_focused()

    # The page shows new load by itself.
    store.log_in("root")
    store.put("later/key", "x" * 500_000)
    expect(prefixes.first).to_contain_text("later/")

    page.goto(store.console(f"--user={user}", "--password=secret") + "load")
    expect(page.get_by_role("heading", name="No permission")).to_be_visible()
    page.keyboard.press("2")
    expect(heading(page)).to_have_text("Space")
    expect(page.get_by_role("heading", name="No permission")).to_be_visible()


def test_shortcuts_switch_views_and_theme(page, store):
    page.emulate_media(color_scheme="dark")
    page.goto(store.console())
    for key, title in [("2", "Space"), ("3", "Load"), ("4", "Keys"), ("1", "Overview")]:
        with page.expect_navigation():
            page.keyboard.press(key)
        expect(heading(page)).to_have_text(title)
        assert page.evaluate(BRIGHTNESS) < 50

    page.keyboard.press("t")
    page.reload()
    assert page.evaluate(BRIGHTNESS) > 200
    page.keyboard.press("?")
    expect(page.get_by_role("dialog")).to_contain_text("Keyboard shortcuts")
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_be_hidden()
