"""Web pages that try to delete a key through a member's JSON gateway."""

import json

import pytest
from harness.members import encode

# Each of these sends `body` to `url` without a preflight, and resolves once the member has answered.
ATTEMPTS = {
    "fetch": "([url, body]) => fetch(url, {method: 'POST', body}).catch(() => {})",
    # The Fetch standard turns the origin into `null` under this policy, but Chromium keeps it.
    "fetch without a referrer": """([url, body]) =>
        fetch(url, {method: 'POST', body, mode: 'no-cors', referrerPolicy: 'no-referrer'}).catch(() => {})""",
    "sandboxed frame": """([url, body]) => new Promise(resolve => {
        onmessage = () => resolve();
        const request = `fetch('${url}', {method: 'POST', body: '${body}', mode: 'no-cors'})`;
        const srcdoc = `<script>${request}.finally(() => parent.postMessage('', '*'))</script>`;
        document.body.append(Object.assign(document.createElement('iframe'), {sandbox: 'allow-scripts', srcdoc}));
    })""",
    # The form sends `NAME=VALUE`, which is JSON with one more field.
    "form": """([action, body]) => new Promise(resolve => {
        const add = (parent, tag, fields) => parent.appendChild(Object.assign(document.createElement(tag), fields));
        const frame = add(document.body, 'iframe', {name: 'result'});
        const form = add(document.body, 'form', {action, method: 'POST', enctype: 'text/plain', target: 'result'});
        add(form, 'input', {name: body.slice(0, -1) + ', "padding": "', value: '"}'});
        frame.onload = () => resolve();
        form.submit();
    })""",
    "WebSocket": """([url, body]) => new Promise(resolve => {
        const socket = new WebSocket(url.replace('http', 'ws'));
        socket.onopen = () => socket.send(body);
        socket.onmessage = socket.onerror = () => resolve();
    })""",
}
READ = "([url, body]) => fetch(url, {method: 'POST', body}).then(response => response.text(), () => 'refused')"
BODY = json.dumps({"key": encode("key")})


def successful_attempts(page, store, page_url, member_url):
    """Returns the ways in which the page at `page_url` has read or deleted a key."""
    successful = set()
    for name, script in ATTEMPTS.items():
        store.put("key", "confidential")
        page.goto(page_url)
        if encode("confidential") in page.evaluate(READ, [f"{member_url}/v3/kv/range", BODY]):
            successful.add("read")
        page.evaluate(script, [f"{member_url}/v3/kv/deleterange", BODY])
        if "kvs" not in store.call("kv/range", key=encode("key")):
            successful.add(name)
    return successful


# The run with `*` is the control: it shows that the member stops these requests, and not the browser.
@pytest.mark.parametrize(("flags", "expected"), [([], set()), (["--cors=*"], {"read", *ATTEMPTS})])
def test_foreign_page_reaches_keys_only_if_all_pages_may(context, start_store, foreign_port, flags, expected):
    store = start_store(flags=flags)
    page = context.new_page()
    assert successful_attempts(page, store, f"http://foreign.test:{foreign_port}/", store.urls[0]) == expected

    # After DNS rebinding, the page and the member have the same origin.
    rebound = store.urls[0].replace("127.0.0.1", "foreign.test")
    assert successful_attempts(page, store, f"{rebound}/livez", rebound) == expected


def test_listed_page_reaches_keys_unless_it_hides_its_origin(context, start_store, foreign_port):
    origin = f"http://foreign.test:{foreign_port}"
    store = start_store(flags=[f"--cors={origin}"])
    successful = successful_attempts(context.new_page(), store, origin, store.urls[0])
    assert successful - {"fetch without a referrer"} == {"read", "fetch", "form", "WebSocket"}
