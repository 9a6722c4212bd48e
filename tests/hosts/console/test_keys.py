"""The view `keys`, by mouse and keyboard. The process tests compare its lists with a plain scan."""

import json
import os
import re
import subprocess
from pathlib import Path

from harness.members import encode, prefix_range
from playwright.sync_api import expect
from store import HOSTILE, eventually

SAMPLES = Path(__file__).parents[3] / "server/src/yaml/samples"


def row(page, name):
    return page.get_by_role("treeitem").filter(has=page.locator(".name, i").and_(page.get_by_text(name, exact=True)))


def names(page):
    return page.locator("#tree .name")


def button(scope, name):
    return scope.get_by_role("button", name=name, exact=True)


def go_to(page, text):
    field = page.get_by_label("Prefix or key")
    field.fill(text)
    with page.expect_navigation():
        field.press("Enter")


def test_tree_unfolds_and_pages(page, store):
    address = store.console()
    page.goto(address + "keys")
    expect(page.get_by_text("The store is empty.")).to_be_visible()

    store.put_all([f"/app/many/{number:03}" for number in range(250)] + ["/app/one", "/app/z/last"])
    page.reload()
    # The only child of each level unfolds by itself.
    expect(names(page)).to_have_text(["/", "app/", "many/", "one", "z/"])
    expect(row(page, "many/")).to_contain_text("250")
    row(page, "many/").click()
    for shown in (100, 200):
        expect(names(page)).to_have_count(5 + shown)
        page.get_by_role("treeitem", name="Show more").click()
    expect(names(page)).to_have_text(["/", "app/", "many/", *(f"{number:03}" for number in range(250)), "one", "z/"])
    row(page, "many/").click()
    expect(names(page)).to_have_count(5)

    go_to(page, "/app/many/24")
    expect(names(page)).to_have_text([str(number) for number in range(240, 250)])
    go_to(page, "/app/many/222")
    expect(page.locator("#details h2")).to_have_text("/app/many/222")
    expect(row(page, "222")).to_have_attribute("aria-selected", "true")
    go_to(page, "/nothing")
    expect(page.get_by_text("No key begins with this prefix.")).to_be_visible()


def test_keyboard_reaches_a_value(page, store):
    store.put_all(["a/1", "a/2", "b/1", "b/2"], "content")
    page.goto(store.console() + "keys")
    page.keyboard.press("/")
    # A button and a link lie between the field and the tree.
    for _ in range(3):
        page.keyboard.press("Tab")
    expect(row(page, "a/")).to_be_focused()
    page.keyboard.press("ArrowRight")
    expect(names(page)).to_have_text(["a/", "1", "2", "b/"])
    for key, focused in [("ArrowRight", "1"), ("ArrowDown", "2"), ("ArrowLeft", "a/"), ("ArrowLeft", "a/")]:
        page.keyboard.press(key)
        expect(row(page, focused)).to_be_focused()
    expect(names(page)).to_have_text(["a/", "b/"])

    page.keyboard.press("End")
    page.keyboard.press("Enter")
    expect(row(page, "1")).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.locator("#details h2")).to_have_text("b/1")
    page.keyboard.press("v")
    expect(page.locator(".lines")).to_have_text("content")
    page.keyboard.press("u")
    expect(names(page)).to_have_text(["a/", "b/"])


def test_value_arrives_only_on_request(page, store):
    store.put("token", '{"z":1.10,"secret":"first"}')
    responses = []
    page.on("requestfinished", lambda request: responses.append(request.response()))
    page.goto(store.console() + "keys")
    button(page, "Watch").click()
    expect(page.get_by_text("Waiting for changes")).to_be_visible()
    store.put("token", '{"z":1.10,"secret":"second"}')
    page.locator("#changes").get_by_role("link", name="token").click()
    expect(page.get_by_role("group", name="Version 2")).to_be_visible()
    assert any("keys-key?" in response.url for response in responses)
    assert not any("1.10" in response.text() for response in list(responses) if "/keys" in response.url)

    value = page.get_by_role("region", name="Value")
    button(value, "Show value").click()
    assert value.locator(".lines").text_content() == '{\n  "z": 1.10,\n  "secret": "second"\n}'
    button(value, "Hex").click()
    expect(value.locator(".lines")).to_contain_text("000000 7b 22 7a 22")
    button(value, "Text").click()
    expect(value.locator(".lines")).to_have_text('{"z":1.10,"secret":"second"}')
    button(value, "Hide value").click()
    expect(page.locator("body")).not_to_contain_text("secret")


def test_history_shows_differences_and_lease(page, store):
    lease = store.call("lease/grant", TTL=600)["ID"]
    store.put("other", lease=lease)
    revisions = [store.put("config", f'{{"replicas":{count},"name":"web"}}', lease=lease) for count in range(1, 14)]
    store.call("kv/compaction", revision=revisions[1])
    page.goto(store.console() + "keys?key=config")
    expect(page.get_by_role("region", name="Lease")).to_contain_text(re.compile(r"expires in \S+ of 10m"))

    button(page, "Show earlier versions").click()
    expect(page.get_by_text("Earlier versions have been compacted.")).to_be_visible()
    button(page.get_by_role("group", name="Version 3"), "Differences").click()
    expect(page.locator(".removed")).to_have_text('"replicas": 2,')
    expect(page.locator(".added")).to_have_text('"replicas": 3,')
    expect(page.get_by_role("group", name="Version 2").get_by_role("button")).to_have_text(["Value"])

    button(page, "Show its other keys").click()
    page.get_by_role("region", name="Lease").get_by_role("link").click()
    expect(page.locator("#details h2")).to_have_text("other")


def test_deleted_key_keeps_its_history(page, store):
    revision = store.put("gone", "last words")
    address = store.console()
    page.goto(address + "keys")
    store.delete("gone")
    row(page, "gone").click()
    expect(page.locator("#details .badge")).to_have_text("Deleted")

    # An earlier generation needs its revision.
    store.put("gone", "new words")
    store.delete("gone")
    page.goto(f"{address}keys?key=gone&rev={revision}")
    button(page, "Value").click()
    expect(page.locator(".lines")).to_have_text("last words")


def run_with_yes(command):
    """Runs a shown command in a shell that knows nothing about the cluster."""
    script = f'''quorate() {{ "$QUORATE_BINARY" "$@"; }}\n{command.text_content()} --yes'''
    assert "ETCDCTL_ENDPOINTS=http://127.0.0.1:" in script
    variables = {name: os.environ[name] for name in ("PATH", "QUORATE_BINARY")}
    ended = subprocess.run(["bash", "-c", script], env=variables, capture_output=True, check=False)
    assert ended.returncode == 0, ended


def test_typed_deleted_key_offers_its_undo(page, store):
    typed = {b"/app/web": "/app/web", b"-it's $(echo x)": '"-it\'s $(echo x)"', b"/\xff'\n": r"/\xff'\n"}
    store.put("/app/web-canary")
    page.goto(store.console() + "keys")
    for key, text in typed.items():
        store.put(key, "first")
        store.put(key, "last")
        store.delete(key)
        go_to(page, text)
        expect(page.locator("#details .badge")).to_have_text("Deleted")
        button(page.get_by_role("region", name="Last version"), "Show value").click()
        expect(page.locator(".lines")).to_have_text("last")
        run_with_yes(page.locator("#details .command"))
        assert store.call("kv/range", key=encode(key))["kvs"][0]["value"] == encode("last")


def test_deletion_appears_beside_live_keys_and_in_the_parent(page, store):
    store.put_all(["/shop/config", *(f"/shop/orders/{number:03}" for number in range(250))])
    store.call("kv/deleterange", **prefix_range("/shop/orders/"))
    store.put_all(f"/shop/orders/{number}" for number in range(250, 255))
    page.goto(store.console() + "keys?prefix=/shop/")
    children = page.get_by_role("list", name="Prefixes with deleted keys")
    expect(children).to_have_text("orders/ 250 deleted")

    children.get_by_role("link").click()
    tree = page.get_by_role("region", name="Tree")
    expect(tree.locator("header")).to_contain_text(re.compile(r"5 keys\s*250 deleted"))
    deleted = page.get_by_role("region", name="Deleted keys")
    deleted.get_by_role("link", name="/shop/orders/249").click()
    expect(page.locator("#details .badge")).to_have_text("Deleted")

    run_with_yes(deleted.get_by_label("Command"))
    page.reload()
    expect(deleted).to_contain_text("No key is missing")
    expect(page.locator("#details h2")).to_have_text("/shop/orders/249")
    expect(page.locator("main .badge.bad")).to_have_count(0)


def test_value_of_a_changed_key_has_a_note(page, store):
    revision = store.put("key", "first")
    page.goto(store.console() + "keys?key=key")
    value = page.get_by_role("region", name="Value")
    store.put("key", "second")
    button(value, "Show value").click()
    expect(value).to_contain_text(f"This is the value of revision {revision}. The key has changed since.")

    value.get_by_role("link", name="Open its current state").click()
    button(value, "Show value").click()
    expect(value.locator(".lines")).to_have_text("second")
    expect(value.locator(".banner")).to_have_count(0)
    store.delete("key")
    button(value, "Hex").click()
    expect(value).to_contain_text("The key has been deleted since.")


def test_rewritten_key_shows_its_earlier_versions(page, store):
    store.put("key", "first life")
    store.delete("key")
    store.put("key", "second life")
    page.goto(store.console() + "keys?key=key")
    history = page.get_by_role("region", name="History")
    expect(history.locator(".bar > :first-child")).to_have_text(["Version 1", "Deleted", "Version 1"])
    button(history, "Value").last.click()
    expect(history.locator(".lines")).to_have_text("first life")


def test_one_click_shows_a_megabyte(page, store):
    # Short lines are the worst case for the page.
    text = "".join(f"{number:06}\n" for number in range(150_000))
    store.put("large", text)
    page.goto(store.console() + "keys?key=large")
    page.locator("[data-shortcut=v]").click()
    page.locator(".lines > button").click()
    expect(page.locator(".lines > button")).to_have_count(0)
    assert page.evaluate("document.querySelector('.lines').textContent") == text


def test_watch_follows_the_selected_key(page, store):
    store.put_all(["jobs/1", "jobs/10", "jobs/2"])
    page.goto(store.console() + "keys?key=jobs/1")
    changed = page.locator("#changes .name")

    def expect_changes(keys):
        expect(page.get_by_text("Waiting for changes")).to_be_visible()
        store.put_all(["jobs/2", "jobs/10", "jobs/1"])
        expect(changed).to_have_text(keys)

    button(page, "Watch").click()
    expect_changes(["jobs/1"])
    row(page, "2").click()
    expect_changes(["jobs/2"])
    button(page, "Whole prefix").click()
    expect_changes(["jobs/1", "jobs/10", "jobs/2"])

    # A click on a change keeps the list.
    changed.nth(1).click()
    expect(page.locator("#details h2")).to_have_text("jobs/10")
    expect(changed).to_have_count(3)


def test_kubernetes_object_and_differences_are_yaml(page, store):
    deployment = (SAMPLES / "deployment").read_bytes()
    store.put("web", deployment)
    store.put("web", deployment.replace(b"\x0anginx:1.29", b"\x0anginx:1.30"))
    page.goto(store.console() + "keys?key=web")
    button(page, "Differences").click()
    expect(page.locator(".removed")).to_have_text("image: nginx:1.29")
    expect(page.locator(".added")).to_have_text("image: nginx:1.30")

    value = page.get_by_role("region", name="Value")
    button(value, "Show value").click()
    expect(value.locator(".lines")).to_contain_text("kind: Deployment")
    button(value, "Hex").click()
    expect(value.locator(".lines")).to_contain_text("000000 6b 38 73 00")


def test_secret_data_takes_a_second_request(page, store):
    secret = (SAMPLES / "secret").read_bytes()
    store.put("database", secret)
    store.put("database", secret.replace(b"sample-password", b"second-password"))
    address = store.console()
    for query in ("", "&diff", "&format=Hex", "&format=Text", "&format=Text&diff"):
        fragment = store.get(f"{address}keys-value?key=database{query}")
        assert not re.search("-password|LXBhc3N3b3Jk|6b 38 73", fragment), query

    page.goto(address + "keys?key=database")
    value = page.get_by_role("region", name="Value")
    button(value, "Show value").click()
    expect(value.locator(".lines")).to_contain_text("password: (hidden)")
    expect(button(value, "Hex")).to_be_disabled()
    button(value, "Show the Secret's data").click()
    expect(value.locator(".lines")).to_contain_text(f"password: {encode('second-password')}")
    button(value, "Hide the Secret's data").click()
    expect(page.locator("body")).not_to_contain_text("second-password")

    button(page, "Differences").click()
    expect(page.get_by_text("Only hidden data has changed.")).to_be_visible()
    button(page.get_by_role("group", name="Version 2"), "Show the Secret's data").click()
    expect(page.locator(".removed").first).to_contain_text(encode("sample-password"))


def test_live_changes_stay_bounded(page, store):
    page.goto(store.console() + "keys?prefix=jobs/")
    button(page, "Watch").click()
    expect(page.get_by_text("Waiting for changes")).to_be_visible()
    for key in ("jobs/1", "elsewhere", "jobs/1"):
        store.put(key)
    store.delete("jobs/1")
    changes = page.locator("#changes li")
    expect(changes.locator(".badge")).to_have_text(["Deleted", "Updated", "Created"])

    # Each burst is one revision, so one request sees all of it.
    for burst in range(5):
        store.put_all([f"jobs/{burst}-{number}" for number in range(100)])
        expect(changes.nth(1)).to_contain_text(f"jobs/{burst}-49")
    expect(changes.first).to_contain_text("Skipped")
    expect(changes).to_have_count(200)

    page.close()
    watchers = re.compile(r"^etcd_debugging_mvcc_watch_stream_total 0$", re.MULTILINE)
    eventually("no watch is left", lambda: watchers.search(store.get(store.urls[0] + "/metrics")))


def test_hostile_keys_and_values_stay_text(page, store):
    texts = [text.replace("/", "|") for text in HOSTILE]
    shown = {text.encode(): json.dumps(text) if " " in text else text for text in texts}
    shown |= {
        b"..": "..",
        b"\xff\x00\n": r'"\xff\x00\n"',
        "exe.\u202etxt".encode(): r'"exe.\u202etxt"',
        b"a+b &key=%41#": '"a+b &key=%41#"',
        b"\xfe" * 16000: '"' + r"\xfe" * 256 + '"… (16 kB)',
    }
    markup = "".join(HOSTILE)
    page.goto(store.console() + "keys")
    button(page, "Watch").click()
    expect(page.get_by_text("Waiting for changes")).to_be_visible()
    store.put_all(shown)
    store.put_all([b"..//", *shown], markup + "\u202e\x1b")
    expect(page.locator("#changes li")).to_have_count(2 * len(shown) + 1)

    page.reload()
    for key, name in shown.items():
        row(page, name).click()
        expect(page.locator("#details h2")).to_contain_text(name.removesuffix('"… (16 kB)'))
        button(page, "Show value").click()
        expect(page.locator(".lines"), repr(key[:40])).to_have_text(markup + r"\u202e\x1b")
    button(page, "Differences").click()
    expect(page.locator(".added")).to_contain_text(markup)
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")

    row(page, "../").click()
    row(page, "the prefix itself").click()
    expect(page.locator("#details h2")).to_have_text("..//")
    go_to(page, r"\xff\x00\n")
    expect(page.get_by_role("group", name="Version 2")).to_be_visible()
