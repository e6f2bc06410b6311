"""The key browser as its user meets it. What it wrote is read back over the Redis protocol."""

import http.server
import os
import re
import threading
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlencode

import pytest
from conftest import Forward, Node
from playwright.sync_api import Locator, Page, expect


def visit(page: Page, url: str, **named: str) -> None:
    page.goto(f"{url}#{urlencode(named)}")
    expect(page.locator("#live")).to_have_text("live")


def listed(page: Page) -> Locator:
    return page.locator("#keys .code")


def field(page: Page, label: str = "value") -> Locator:
    return page.locator("#editor").get_by_label(label, exact=True)


def press(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).click()


def choose(page: Page, key: str) -> None:
    listed(page).get_by_text(key, exact=True).click()
    expect(page.locator("#key")).to_have_text(key)
    expect(page.locator("#editor")).to_be_visible()


def save(page: Page, outcome: str = "Saved.") -> None:
    press(page, "Save")
    expect(page.locator("#outcome")).to_contain_text(outcome)


def test_a_key_is_made_changed_given_a_time_to_live_and_deleted(page: Page, node: Node) -> None:
    client = node.client("_/default")
    client.set("taken", "theirs")
    page.goto(node.url)
    page.locator("#shards").get_by_text("_/default").click()
    press(page, "New key")
    field(page, "Key").fill("taken")
    field(page).fill("grüß\ndich")
    save(page, "there is such a key already")
    field(page, "Key").fill("greeting")
    field(page, "Expiry").select_option("after")
    field(page, "Time to live").fill("soon")
    save(page, "want a time such as")
    field(page, "Time to live").fill("3h")
    save(page)
    assert client.mget("taken", "greeting") == [b"theirs", "grüß\ndich".encode()]
    expect(page.locator("#facts")).to_contain_text("expires in 3 h")
    expires = client.pexpiretime("greeting")

    page.reload()
    field(page).fill("hello")
    save(page)
    assert (client.get("greeting"), client.pexpiretime("greeting")) == (b"hello", expires)
    field(page, "Expiry").select_option("never")
    save(page)
    assert client.ttl("greeting") == -1
    press(page, "Delete")
    expect(listed(page)).to_have_text(["taken"])
    assert not client.exists("greeting")


def test_the_list_tells_type_and_expiry(page: Page, node: Node) -> None:
    """It showed a time of day alone, and did not say of what."""
    client = node.client("t/facts")
    client.set("session", "ada", ex=3600)
    client.zadd("top", {"ada": 1})
    visit(page, node.url, shard="t/facts")
    facts = [re.compile("^string · expires [^·]+$"), re.compile("^sorted set$")]
    expect(page.locator("#keys .note")).to_have_text(facts)


def test_keys_and_values_stay_text(page: Page, node: Node) -> None:
    client, markup = node.client("t/text"), "<script>alert(1)</script><img src=x onerror=alert(2)>"
    shown = {key: key for key in [markup, "%", "%2e", "/", ".", "..", "a/../b", "?a=1&b", "#", "a+b c", "😀"]}
    shown |= {"a\u202egnp.exe": "aU+202Egnp.exe", "two\nlines ": "twoU+000AlinesU+0020"}
    client.mset({key: markup + key for key in shown})
    visit(page, node.url, shard="t/text")
    for key, name in shown.items():
        choose(page, name)
        expect(field(page)).to_have_value(markup + key)
        field(page).fill(key)
        save(page)
    assert {key.decode(): client.get(key).decode() for key in client.keys()} == {key: key for key in shown}
    for prefix, found in ("%", ["%", "%2e"]), ("..", [".."]), ("?a=1&", ["?a=1&b"]), ("a+b ", ["a+b c"]), ("#", ["#"]):
        page.get_by_label("Prefix").fill(prefix)
        expect(listed(page)).to_have_text(found)


def test_bytes_are_kept(page: Page, node: Node, tmp_path: Path) -> None:
    client, large = node.client("t/bytes"), os.urandom(1 << 20)
    client.mset({"binary": b"\x00\xff", "lines": b"a\r\n", "marked": "\ufeffa", "large": large, "long": "ab " * 30000})
    visit(page, node.url, shard="t/bytes", key="binary")
    expect(field(page)).to_have_value("00 ff")
    field(page).fill("00 f")
    save(page, "two digits for each byte")
    field(page).fill("00 fe80")
    save(page)
    choose(page, "lines")
    expect(field(page)).to_have_value("61 0d 0a")
    choose(page, "marked")
    field(page, "Format of value").select_option("hex")
    expect(field(page)).to_have_value("ef bb bf 61")
    choose(page, "long")
    expect(field(page)).not_to_be_editable()
    press(page, "Edit all 87.9 KiB")
    field(page).press("Control+End")
    field(page).press("!")
    save(page)
    assert client.mget("binary", "long") == [b"\x00\xfe\x80", b"ab " * 30000 + b"!"]

    choose(page, "large")
    field(page, "Expiry").select_option("after")
    field(page, "Time to live").fill("1h")
    save(page)
    with page.expect_download() as download:
        press(page, "Download")
    assert download.value.path().read_bytes() == client.get("large") == large
    (tmp_path / "file").write_bytes(large[::-1])
    # The file is still being read when Save is pressed.
    page.evaluate("""() => {
        const read = Blob.prototype.arrayBuffer, pressed = new Promise((go) => addEventListener("click", go));
        File.prototype.arrayBuffer = function () { return pressed.then(() => read.call(this)); };
    }""")
    page.locator("input[type=file]").set_input_files(tmp_path / "file")
    save(page)
    assert client.get("large") == large[::-1]


def test_collections_are_edited_element_by_element(page: Page, node: Node) -> None:
    client = node.client("t/types")
    fields = {b"z": b'":{\\', b"2": b"\xff", b"__proto__": b"\r", b"base64": b"old"}
    client.hset("hash", mapping=fields)
    client.hset("odd", mapping={b"\xfe": "1"})
    client.rpush("list", "a", "b", "c")
    client.zadd("zset", {"low": float("-inf"), "ada": 1.5})
    visit(page, node.url, shard="t/types", key="hash")
    field(page).last.fill("new")
    press(page, "Add field")
    field(page, "field").last.fill("z")
    save(page, 'The field "z" stands twice')
    field(page, "field").last.fill("y")
    save(page)
    assert list(client.hgetall("hash").items()) == list((fields | {b"base64": b"new", b"y": b""}).items())
    choose(page, "odd")
    field(page).fill("2")
    save(page)
    assert client.hgetall("odd") == {b"\xfe": b"2"}
    choose(page, "list")
    field(page, "Remove").nth(1).click()
    field(page, "Insert before").first.click()
    page.keyboard.type("c")
    save(page)
    assert client.lrange("list", 0, -1) == [b"c", b"a", b"c"]
    choose(page, "zset")
    field(page, "score").last.fill("-2e3")
    save(page)
    assert client.zrange("zset", 0, -1, withscores=True) == [(b"low", float("-inf")), (b"ada", -2000)]
    press(page, "New key")
    field(page, "Key").fill("set")
    field(page, "Type").select_option("set")
    field(page, "member").fill("one")
    save(page)
    assert client.smembers("set") == {b"one"}
    press(page, "Remove")
    save(page, "is never empty")


def test_a_field_keeps_its_expiry_when_it_is_edited(page: Page, node: Node) -> None:
    client = node.client("t/fields")
    client.hset("hash", mapping={"lasting": "1", "passing": "2"})
    client.hpexpireat("hash", 4_000_000_000_000, "passing")
    visit(page, node.url, shard="t/fields", key="hash")
    expect(page.locator("#value tbody tr").last).to_contain_text("2096")
    field(page).last.fill("3")
    save(page)
    assert client.hget("hash", "passing") == b"3"
    assert client.hpexpiretime("hash", "lasting", "passing") == [-1, 4_000_000_000_000]


def test_a_stream_is_shown_as_a_table_and_edited_as_json(page: Page, node: Node) -> None:
    client = node.client("t/streams")
    client.xadd("orders", {"item": "<b>apples</b>", "raw": b"\xff"}, id="1-0")
    client.xgroup_create("orders", "billing", "0")
    client.xreadgroup("billing", "worker", {"orders": ">"})
    visit(page, node.url, shard="t/streams", key="orders")
    expect(page.locator("#value td")).to_have_text(["1-0", "item: <b>apples</b>, raw: ff", "billing", "1-0", "1", "1"])
    press(page, "Edit as JSON")
    field(page).fill(field(page).input_value().replace("apples", "pears"))
    save(page)
    assert client.xrange("orders") == [(b"1-0", {b"item": b"<b>pears</b>", b"raw": b"\xff"})]
    assert client.xpending("orders", "billing")["pending"] == 1


def test_many_keys_and_elements_come_a_page_at_a_time(page: Page, node: Node) -> None:
    client, keys, asked = node.client("t/many"), int(os.environ.get("KEYS", "1000")), []
    for first in range(0, keys, 1000):
        client.mset({f"k{n:06}": n for n in range(first, first + 1000)})
    client.rpush("list", *range(20000))
    page.on("request", lambda request: asked.append(request.url))
    visit(page, node.url, shard="t/many")
    press(page, "Next")
    expect(listed(page)).to_have_text([f"k{n:06}" for n in range(100, 200)])
    press(page, "Previous")
    expect(listed(page).first).to_have_text("k000000")
    page.get_by_label("Prefix").fill(f"k{keys - 1:06}"[:-1])
    expect(listed(page)).to_have_text([f"k{n:06}" for n in range(keys - 10, keys)])
    page.get_by_label("Prefix").fill("l")
    choose(page, "list")
    expect(field(page, "element")).to_have_count(50)
    field(page, "Filter").fill("19998")
    client.lset("list", 19998, "19998!")
    expect(field(page, "element")).to_have_value("19998!")
    expect(field(page, "Filter")).to_be_focused()
    field(page, "element").fill("found")
    save(page)
    assert (client.llen("list"), client.lrange("list", -3, -1)) == (20000, [b"19997", b"found", b"19999"])
    watches = [url for url in asked if "/v1/watch/" in url]
    assert watches and all("since=" in url or "prefix=%00" in url for url in watches), "no snapshot of all values"


@pytest.mark.parametrize("is_told", [True, False])
def test_a_concurrent_change_is_never_overwritten_silently(page: Page, node: Node, is_told: bool) -> None:
    client = node.client(f"t/race-{is_told}")
    client.set("k", "first")
    if not is_told:
        page.route("**/v1/watch/**", lambda route: route.abort())
    page.goto(f"{node.url}#shard=t/race-{is_told}&key=k")
    for choice, left in ("Drop my changes", "theirs"), ("Save mine over it", "mine"):
        field(page).fill("mine")
        client.set("k", "theirs")
        if not is_told:
            save(page, "the key has changed meanwhile")
        expect(page.locator("#conflict")).to_contain_text("This key was changed")
        expect(field(page)).to_have_value("mine")
        assert client.get("k") == b"theirs"
        press(page, choice)
        expect(page.locator("#conflict")).to_be_hidden()
        expect(field(page)).to_have_value(left)
        assert client.get("k") == left.encode()
    if not is_told:
        client.set("k", "precious")
        press(page, "Delete")
        expect(field(page)).to_have_value("precious")
        assert client.get("k") == b"precious"


def test_it_stays_live_through_a_forwarded_port_a_cut_and_a_restart(page: Page, start: Callable[[str], Node]) -> None:
    node = start("socket.browser = true\nsocket.http_without_token = true")
    forward = Forward(node.port)
    visit(page, forward.url, shard="t/live", key="a")
    expect(page.locator("#facts")).to_have_text("This key has no value.")
    node.client("t/live").mset({"a": "1", "b": "1"})
    expect(field(page)).to_have_value("1")
    expect(listed(page)).to_have_text(["a", "b"])
    for value, restarts in ("2", False), ("3", True):
        forward.cut()
        expect(page.locator("#live")).to_have_text("reconnecting")
        if restarts:
            node.kill()
            node.start()
        node.client("t/live").set("a", value)
        forward.is_cut = False
        expect(field(page)).to_have_value(value)
        expect(page.locator("#live")).to_have_text("live")
    expect(page.locator("#problem")).to_be_hidden()
    node.client("t/live").pexpire("b", 200)
    expect(page.locator("#changes li").first).to_have_text(re.compile("^bexpired"))
    expect(listed(page)).to_have_text(["a"])
    field(page).fill("4")
    save(page)


def test_the_token_decides(page: Page, start: Callable[[str], Node], tmp_path: Path) -> None:
    rules = []
    for allow, org in ("read", "acme"), ("write", "*"):
        (tmp_path / allow).touch(0o600)
        (tmp_path / allow).write_text(allow * 8)
        rules.append(f'{{ token_file = "{tmp_path / allow}", orgs = ["{org}"], allow = "{allow}" }}')
    node = start(f"socket.browser = true\naccess.rules = [{', '.join(rules)}]")
    for shard in "acme/shop", "other/secret":
        node.client(shard, "write" * 8).set("k", shard)

    def log_in(token: str) -> None:
        page.get_by_label("Token").fill(token)
        press(page, "Use token")

    page.goto(f"{node.url}#shard=acme/shop&key=k")
    log_in("made-up-by-somebody")
    expect(page.locator("#problem")).to_contain_text("unknown")
    expect(page.locator("#shards li, #keys li")).to_have_count(0)
    log_in("read" * 8)
    expect(page.locator("#shards .code")).to_have_text(["acme/shop"])
    field(page).fill("changed")
    save(page, "Nothing was written")
    press(page, "Token")
    log_in("write" * 8)
    expect(page.locator("#shards .code")).to_have_text(["acme/shop", "other/secret"])
    save(page)
    assert node.client("acme/shop", "read" * 8).get("k") == b"changed"
    assert "write" not in page.url and page.evaluate("localStorage.length + sessionStorage.length") == 0


class OtherSite(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("content-type", "text/html")
        self.end_headers()


POST = """async (url) => {
  const body = new Blob([JSON.stringify({ ops: [{ put: { key: "k", text: "planted" } }] })]);
  return (await fetch(url + "v1/batch/t/guarded", { method: "POST", mode: "no-cors", body })).status;
}"""


def test_other_pages_stay_out(page: Page, node: Node) -> None:
    site = http.server.ThreadingHTTPServer(("127.0.0.1", 0), OtherSite)
    threading.Thread(target=site.serve_forever, daemon=True).start()
    for host in "127.0.0.1", "localhost":
        page.goto(f"http://{host}:{site.server_port}/")
        with page.expect_response("**/v1/batch/**") as answer:
            page.evaluate(POST, node.url)
        assert answer.value.status == 403
    site.shutdown()
    rebound = f"http://rebound.test:{node.port}/"
    assert page.goto(rebound).status == 403
    assert page.evaluate(POST, rebound) == 403
    assert not node.client("t/guarded").exists("k")
    assert "frame-ancestors 'none'" in page.goto(node.url).headers["content-security-policy"]
    assert page.evaluate(POST, node.url) == 200


def test_without_the_switch_there_is_no_page_and_no_way_in(page: Page, start: Callable[[str], Node]) -> None:
    node = start("socket.http_without_token = true")
    assert page.goto(node.url).status == 404
    assert page.evaluate(POST, node.url) == 403


def test_it_fits_wide_and_narrow_windows(page: Page, node: Node) -> None:
    client = node.client("acme/shop")
    client.hset("user:7", mapping={"name": "Ada Lovelace", "mail": "ada@example.com", "avatar": b"\x89PNG\r\n"})
    client.hset("user:7", "address", "12 St James's Square\nLondon")
    client.expire("user:7", 7200)
    client.zadd("scores", {"ada": 12.5, "grace": 40})
    visit(page, node.url, shard="acme/shop", key="user:7")
    client.mset({"cart/7": '{"apples": 3}', "invoice\u202efdp.exe": 1, "session/" + "0f3a" * 60: 1})
    expect(listed(page)).to_have_count(5)
    for name, width, scheme, key in [
        ("wide", 1400, "light", "user:7"),
        ("dark", 1400, "dark", "cart/7"),
        ("middle", 800, "dark", "scores"),
        ("narrow", 375, "light", "user:7"),
    ]:
        page.set_viewport_size({"width": width, "height": 850})
        page.emulate_media(color_scheme=scheme)
        choose(page, key)
        overflows = "(all) => all.some((one) => one.scrollWidth > one.clientWidth)"
        assert not page.locator("html, .elements").evaluate_all(overflows)
        if folder := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=f"{folder}/{name}.png", full_page=True)


def test_it_shows_a_shop(page: Page, node: Node) -> None:
    """The manual's picture."""
    client = node.client("acme/store")
    client.hset("user:7", mapping={"name": "Ada Lovelace", "mail": "ada@example.com", "plan": "team", "orders": 12})
    client.expire("user:7", 7200)
    client.zadd("bestsellers", {"apples": 125, "pears": 40})
    client.rpush("jobs:mail", "welcome:7", "receipt:1042")
    client.mset({"cart:7": '{"apples": 3}', "flag:checkout": "on", "order:1042": "paid"})
    client.set("session:9f2c41d7", "7", ex=1800)
    page.set_viewport_size({"width": 1200, "height": 560})
    visit(page, node.url, shard="acme/store", key="user:7")
    expect(listed(page)).to_have_count(7)
    choose(page, "user:7")
    if folder := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=f"{folder}/shop.png")
