"""Users with few permissions, and web pages that must not use the console."""

from playwright.sync_api import expect
from store import HOSTILE


def test_user_browses_only_readable_prefixes(page, store):
    store.put_all(["shop/cart/1", "shop/cart/2", "shop/stock", "team/a/x", "team/b/x", "vault/key"])
    store.enable_users({HOSTILE[1]: ["shop/", "team/a/"]})
    address = store.console(f"--user={HOSTILE[1]}", "--password=secret")
    page.goto(address + "keys")
    expect(page.get_by_role("banner")).to_contain_text(HOSTILE[1])
    expect(page.get_by_text("Keys that this user may read")).to_be_visible()
    page.get_by_role("treeitem", name="team/").click()
    expect(page.locator("#tree .name")).to_have_text(["shop/", "team/", "a/", "x"])
    page.get_by_role("button", name="Watch").click()
    expect(page.locator("#watch-state")).to_contain_text("No permission")
    expect(page.get_by_role("button", name="Watch")).to_be_visible()

    page.goto(address + "keys?key=vault/key")
    expect(page.get_by_role("heading", name="No permission")).to_have_count(2)

    page.goto(store.console() + "keys")
    expect(page.get_by_role("heading", name="Not logged in")).to_be_visible()


READ = "url => fetch(url).then(response => response.text(), () => 'refused')"
EMBED = """([tag, src]) => new Promise(resolve => {
    const onload = () => resolve('loaded');
    const onerror = () => resolve('refused');
    document.body.append(Object.assign(document.createElement(tag), {src, onload, onerror}));
})"""


def test_foreign_page_cannot_read_or_frame(context, store, foreign_port):
    store.put("key", "confidential")
    address = store.console()
    value = address + "keys-value?key=key"
    page = context.new_page()
    page.goto(value)
    expect(page.locator("body")).to_contain_text("confidential")

    # The foreign page even knows the token.
    page.goto(f"http://127.0.0.1:{foreign_port}/")
    assert page.evaluate(READ, value) == "refused"
    assert page.evaluate(EMBED, ["script", address + "keys.js"]) == "refused"
    assert page.evaluate(EMBED, ["img", address + "icon.svg"]) == "refused"
    page.evaluate(EMBED, ["iframe", address])
    assert page.frames[1].url.startswith("chrome-error:")
    with page.expect_popup() as opened:
        page.evaluate("url => { open(url) }", value)
    expect(opened.value.locator("body")).to_contain_text("Other sites cannot use the console")

    # A foreign name that resolves to loopback, and a wrong token.
    assert page.goto(value.replace("127.0.0.1", "foreign.test")).status == 403
    assert page.goto(value.replace(address, address[:-2] + "/")).status == 403
