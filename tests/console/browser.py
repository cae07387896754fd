"""Uses the console of three real nodes as an operator would. Each step builds on the state that the last has left."""

import base64
import contextlib
import hashlib
import http.client
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time

import nodes
import proxy
import wan
from playwright.sync_api import expect, sync_playwright

BINARY, PICTURES = sys.argv[1], pathlib.Path(sys.argv[2])
AXE = pathlib.Path(os.environ["NODE_PATH"], "axe-core/axe.min.js").read_text()
MARKUP = '<img src=x onerror="document.title=1"><b>&amp;</b>#?'
# Not UTF-8, a backslash, a line end, a change of direction, and a letter.
BYTES, BYTES_SHOWN = b"\xff\\x41\r\n\xe2\x80\xae\xc3\xa9", "\\xff\\\\x41\\x0d\n\\xe2\\x80\\xaeé"
DESKTOP, PHONE = {"width": 1280, "height": 800}, {"width": 360, "height": 740}
expect.set_options(timeout=30_000)


class Operator:
    """A browser tab on the last node, and a client of that node."""

    def __init__(self, page, cluster, stack, directory):
        self.page, self.nodes, self.errors = page, cluster, []
        self.stack, self.directory, self.page_height = stack, directory, 0
        self.nginx = stack.enter_context(proxy.Nginx(directory / "nginx", cluster[2].port + 20000))
        self.site, self.ask = f"http://127.0.0.1:{cluster[2].port + 20000}/", nodes.Client(cluster[2].port).ask
        self.alert, self.heading = page.get_by_role("alert"), page.get_by_role("heading", level=1)
        page.on("pageerror", lambda error: self.errors.append(error))
        page.on("request", lambda request: re.match(rf"{re.escape(self.site)}|https?://({proxy.LOGIN}@)?{proxy.HOST}:", request.url)
                or self.errors.append(request.url))
        page.on("dialog", lambda dialog: dialog.accept())

    def follow(self, name):
        self.page.get_by_role("link", name=name, exact=True).click()

    def press(self, name):
        self.page.get_by_role("button", name=name, exact=True).click()

    def card(self, name):
        return self.page.get_by_role("region", name=name, exact=True)

    def cell(self, node, column):
        at = self.card("Nodes").get_by_role("columnheader").all_text_contents().index(column)
        return self.page.get_by_role("row", name=node).get_by_role("cell").nth(at)

    def sees(self, text):
        expect(self.page.locator("main")).to_contain_text(text)

    def tab_to(self, text):
        for _ in range(30):
            self.page.keyboard.press("Tab")
            if self.page.evaluate("document.activeElement.textContent") == text:
                return
        raise AssertionError(f"the keyboard does not reach {text}")

    def log_in(self, user, password):
        self.page.get_by_label("User").fill(user)
        self.page.get_by_label("Password").fill(password)
        self.page.keyboard.press("Enter")

    def look(self, name):
        """Checks contrast, labels and width in the dark on a phone and in the light on a desktop, and takes pictures."""
        self.page.evaluate(AXE)
        for scheme, size, suffix in (("dark", PHONE, "-phone"), ("light", DESKTOP, "")):
            self.page.emulate_media(color_scheme=scheme)
            self.page.set_viewport_size(size)
            self.page.screenshot(path=PICTURES / f"{name}{suffix}.png", full_page=True, caret="initial")
            found = self.page.evaluate("axe.run({runOnly: ['wcag2a', 'wcag2aa'], preload: false}).then(it => it.violations)")
            assert not found, [(it["id"], it["nodes"][0]["html"]) for it in found]
            assert self.page.evaluate("document.documentElement.scrollWidth") <= size["width"], f"{name} is too wide"
        assert not self.page.locator("main img, main b").count() and self.page.title() == "redynamo", "a value became markup"


def post(port, path, *commands, **headers):
    """Posts as the page does, and returns the status and the body."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=nodes.PATIENCE)) as connection:
        body = b"".join(nodes.request(*words) for words in commands)
        connection.request("POST", path, body, {"Content-Type": "application/x-resp", "Connection": "keep-alive", **headers})
        response = connection.getresponse()
        return response.status, response.read()


@contextlib.contextmanager
def traffic(port):
    """Sends 200 commands a second, of which 2 fail."""
    def send():
        client, due = nodes.Client(port), time.monotonic()
        while not done.wait(max(0, due - time.monotonic())):
            client.pipeline([["INCR", "visits"]] * 9 + [["GET", MARKUP]] * 90 + [["LPOP", "visits"]])
            due = max(due + 0.5, time.monotonic())

    done, thread = threading.Event(), threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def a_healthy_cluster_shows_its_traffic(it):
    it.page.goto(it.site)
    expect(it.heading).to_have_text("redynamo: 3 of 3 nodes answer, all keys can be read and written, 1 node may fail")
    expect(it.card("Commands per second").locator(".figure")).to_have_text("0")
    with traffic(it.nodes[1].port):
        expect(it.card("Commands per second").locator(".figure")).to_have_text(re.compile(r"^(1[6-9]|2[0-3])\d$"))
        expect(it.card("Errors per second").locator(".figure")).to_have_text(re.compile(r"^[12](\.\d)?$"))
        expect(it.card("Latency, p99.9").locator(".figure")).to_have_text(re.compile(r"\d [µm]s$"))
        for column, shown in (("Coordinates", "100 %"), ("Commands/s", "0"), ("Runs/s", r"[1-9].*"), ("CPU", r"(?!0 )[\d.]+ %"),
                              ("Memory", r"\d+ MB"), ("Up", r"[\d.]+ (s|min)")):
            expect(it.cell("node-0", column)).to_have_text(re.compile(f"^{shown}$"))
        expect(it.cell("node-2", "Runs/s")).to_have_text("0")
        it.look("healthy")


def a_node_dies_and_siblings_arise(it):
    def write(cart, other):
        for words in (["cart:anna", "-", cart, "EX", 9000], [MARKUP, "-", other], [BYTES, "-", other],
                      ["hash", "-", other, "FIELD", MARKUP]):
            assert it.ask("DYNAMO.PUT", *words) == "OK"

    with traffic(it.nodes[1].port):
        write('["milk", "bread"]', BYTES)
        it.nodes[0].kill()
        expect(it.heading).to_contain_text("2 of 3 nodes answer, all keys can be read and written, no node may fail")
        write('["milk", "apples"]', MARKUP)
        expect(it.page.get_by_role("row", name="node-0")).to_contain_text("dead")
        expect(it.cell("node-1", "Coordinates")).to_have_text("100 %")
        it.sees("3 with siblings")
        it.page.wait_for_timeout(6000)
        it.look("overview")
    it.tab_to("RedynamoNodeDown")
    # The focus must outlast refreshes.
    expect(it.card("Commands per second").locator(".figure")).to_have_text("0")
    it.page.keyboard.press("Enter")
    it.sees("Is data safe?")
    it.look("runbook")


def history_and_activity_cover_other_nodes(it):
    other = nodes.Client(it.nodes[1].port).ask
    other("CONFIG", "SET", "slowlog-log-slower-than", 0)
    other("ECHO", MARKUP)
    other("CONFIG", "SET", "slowlog-log-slower-than", -1, "proc-title-template", MARKUP)
    it.follow("History")
    for text in ("moved from node-0 to node-1, because node-0 was unreachable", "node-0 cannot be reached", MARKUP):
        it.sees(text)
    it.look("history")
    it.page.get_by_label("Filter").fill("BECAUSE node-0 was unreachable")
    expect(it.page.get_by_role("listitem")).to_have_count(1)
    with traffic(it.nodes[1].port):
        it.follow("Activity")
        expect(it.card("Slow commands").get_by_role("row", name=f"ECHO {MARKUP}")).to_contain_text("node-1")
        expect(it.card("Hot keys")).to_contain_text(MARKUP)
    it.look("activity")


def siblings_are_resolved_by_keyboard(it):
    it.tab_to("Siblings")
    it.page.keyboard.press("Enter")
    it.sees("3 found.")
    it.look("siblings")
    it.tab_to("cart:anna")
    it.page.keyboard.press("Enter")
    expect(it.card("Value 1")).to_contain_text('"apples"]Written at node-1, 20')
    expect(it.card("Value 2")).to_contain_text('"bread"]Written at node-0, 20')
    expect(it.page.get_by_role("row", name="node-2")).to_contain_text("has ithas it")
    it.look("key")
    it.tab_to("Keep value 2")
    it.page.keyboard.press("Enter")
    it.sees("Done. It has one value.")
    assert it.ask("GET", "cart:anna") == '["milk", "bread"]' and 8000 < it.ask("TTL", "cart:anna") <= 9000


def any_bytes_survive_and_so_does_an_unseen_value(it):
    it.follow("Siblings")
    it.follow(BYTES_SHOWN)
    expect(it.card("Value 2").locator("pre")).to_have_text(BYTES_SHOWN)
    it.page.get_by_label("Merged value").fill(BYTES_SHOWN * 2)
    it.press("Write this value")
    it.sees("Done. It has one value.")
    assert it.ask("EVAL", "return redis.sha1hex(redis.call('GET', KEYS[1]))", 1, BYTES) == hashlib.sha1(BYTES * 2).hexdigest()

    it.follow("Siblings")
    it.follow(MARKUP)
    expect(it.card("Value 1").locator("pre")).to_have_text(MARKUP)
    it.look("markup")
    it.ask("DYNAMO.PUT", MARKUP, "-", "unseen")
    it.press("Delete all values")
    it.sees("Done. It has one value.")
    assert it.ask("GET", MARKUP) == "unseen"

    it.follow("Siblings")
    it.sees("None found.")
    it.page.get_by_role("checkbox").check()
    it.press("Search")
    it.follow(f"hash field {MARKUP}")
    it.sees("It has 2 concurrent values.")
    it.ask("HSET", "hash", MARKUP, "replaced")
    it.ask("DYNAMO.PUT", "hash", "-", MARKUP, "FIELD", MARKUP)
    it.press("Keep value 2")
    it.sees("Not done, since a value has expired or was replaced.")
    it.press("Keep value 1")
    it.sees("Done. It has one value.")
    assert it.ask("HGET", "hash", MARKUP) == MARKUP


def the_charts_of_a_new_page_show_the_past(it):
    it.page.goto(it.site)
    chart = it.card("Commands per second").get_by_role("img")
    # The traffic has ended before this page was opened.
    expect(chart).to_have_attribute("aria-label", re.compile("at most [1-9]"))
    expect(chart.locator(".line")).to_have_attribute("d", re.compile("^M.*L"))
    expect(chart.locator("text").last).to_have_text(re.compile(r"^\d\d:\d\d$"))
    expect(chart.locator(".mark", has_text="from node-0 to node-1").first).to_be_attached()
    it.sees("The charts have no figures of node-0.")
    it.page_height = it.page.evaluate("document.body.scrollHeight")
    it.follow("History")


def another_site_can_neither_read_nor_write(it):
    other = it.page.context.new_page()
    other.goto(f"http://localhost:{it.nodes[1].port + 20000}/health")
    send = """([url, body, mode]) =>
        fetch(url, {method: "POST", mode, body, headers: {"Content-Type": "application/x-resp"}}).then(it => it.text(), () => "")"""
    body = nodes.request("DYNAMO.PUT", "planted", "-", "v").decode()
    assert [other.evaluate(send, [f"{it.site}console/call", body, mode]) for mode in ("cors", "no-cors")] == ["", ""]
    assert it.ask("EXISTS", "planted") == 0
    assert other.evaluate(send, ["/console/call", body, "cors"]).startswith("+OK"), "the same post works at its own site"
    other.close()


def encoded(value):
    if isinstance(value, dict):
        return b"%%%d\r\n" % len(value) + b"".join(encoded(part) for pair in value.items() for part in pair)
    if isinstance(value, list):
        return b"*%d\r\n" % len(value) + b"".join(map(encoded, value))
    return b"_\r\n" if value is None else b":%d\r\n" % value if isinstance(value, int) else nodes.bulk(value)


def a_hundred_nodes_fit_on_the_page(it):
    """The reply of the real nodes is multiplied, since a hundred would overload a small machine."""
    def as_map(flat):
        return dict(zip(flat[::2], flat[1::2], strict=True))

    overview = as_map(it.ask("DYNAMO.OVERVIEW"))
    dead, live = map(as_map, overview["nodes"][:2])
    live["report"] = as_map(live["report"])
    overview["nodes"] = [{**(dead if at == 77 else live), "name": f"node-{at}", "zone": f"zone-{at % 4}"} for at in range(100)]
    overview["ring"] = [[at * 37 % 100] + [(at * 37 + copy) % 100 for copy in range(3)] for at in range(1024)]
    overview["problems"] = [as_map(overview["problems"][0])] * 5000
    overview["changing"] = 1
    transfers = {"change": {"version": 7, "done": 3, "partitions": 30, "waits-for": ["node-77"]}, "eta-ms": 9000}
    replies = encoded(overview) + encoded(transfers) + encoded({"events": []})
    it.page.route("**/call", lambda route: route.fulfill(body=replies))
    it.follow("Overview")
    rows = it.page.locator("tbody tr")
    expect(rows).to_have_count(100)
    expect(rows.first).to_contain_text("node-77dead")
    it.sees("3 of 30 partitions have moved")
    it.look("hundred")
    assert it.page.evaluate("document.body.scrollHeight") < it.page_height + DESKTOP["height"]
    it.page.get_by_role("searchbox").fill("zone-2")
    expect(rows).to_have_count(25)
    it.follow("History")
    it.page.unroute("**/call")


def a_join_looks_planned(it):
    """It is over in seconds, so the page is shown a reply that was recorded meanwhile."""
    def record():
        asked = [["DYNAMO.OVERVIEW"], ["DYNAMO.TRANSFERS"], ["DYNAMO.EVENTS"]]
        reply = post(it.nodes[2].port + 20000, "/console/call", *asked)[1]
        if b"$7\r\njoining\r\n" in reply and b"waits-for" in reply and b"4 of 4 nodes answer" in reply:
            recorded.append(reply)
        time.sleep(0.2)
        return recorded and b"waits-for" not in reply

    it.nodes[0].start()
    subprocess.run([BINARY, "wait", "--port", str(it.nodes[0].port)], check=True, stdout=subprocess.DEVNULL)
    port, recorded = nodes.free_base(1), []
    words = ["--port", port, "--dir", it.directory / "3", "--node-name", "node-3", "--join", f"127.0.0.1:{it.nodes[2].port + 10000}"]
    it.stack.enter_context(nodes.Node([BINARY, *words], port, it.directory / "3.log")).wait_for("join", record)
    assert not re.search(b"layout is changing|layouts differ|has not compared|node-3 is catching up", b"".join(recorded))
    it.page.route("**/call", lambda route: route.fulfill(body=recorded[len(recorded) // 2]))
    it.page.goto(it.site)
    expect(it.heading.first).to_have_text("node-3 is joining")
    expect(it.page.get_by_role("progressbar")).to_be_in_viewport()
    expect(it.cell("node-3", "State")).to_have_text("joining")
    it.look("join")
    it.page.unroute("**/call")
    expect(it.card("Planned change")).to_have_count(0)


def a_backup_is_made_and_listed(it):
    it.follow("Backups")
    it.sees("There is no backup.")
    it.page.get_by_label("Name").fill("before-upgrade")
    it.press("Back up now")
    it.sees("last good backup began at 20")
    expect(it.page.get_by_role("row", name="before-upgrade")).to_contain_text("4 of 4")
    it.look("backups")


def usage_names_a_full_database_and_a_limited_user(it):
    ask = nodes.Client(it.nodes[1].port).ask
    for words in (["SELECT", 4], ["SET", f"{MARKUP}:1", "x" * 5000], ["ACL", "SETUSER", "reports", "on"],
                  ["CONFIG", "SET", "database-max-data", "4 4kb noeviction", "user-rate", "reports 250"]):
        assert ask(*words) == "OK"
    it.follow("Usage")
    expect(it.card("Databases").get_by_role("row", name="of 4 KB")).to_contain_text("refuses data")
    expect(it.card("Users").get_by_role("row", name="reports")).to_contain_text("250")
    it.page.get_by_label("Database", exact=True).fill("4")
    it.press("Sample")
    expect(it.card("Largest keys")).to_contain_text(f"{MARKUP}:1")
    it.look("usage")
    assert ask("CONFIG", "SET", "database-max-data", "", "user-rate", "") == ask("FLUSHDB") == "OK"
    ask("ACL", "DELUSER", "reports")


def a_second_site_shows_with_its_siblings(it):
    (other,) = nodes.cluster(it.stack, BINARY, 1, pathlib.Path(tempfile.mkdtemp(dir=it.directory)))
    wan.CONNECTED.set()
    wan.order(BINARY, other, "link", "add", wan.far_address(it.nodes[2]), "back", wan.far_address(other))
    wan.order(BINARY, other, "link", "share", "5")
    it.follow("Overview")
    it.sees(re.compile(r"This site is the home of \S+: following, lag [\d.]+ m?s, [\d.]+ [KM]B sent, .* received; both write database 5"))
    here, there = nodes.Client(it.nodes[2].port).ask, nodes.Client(other.port).ask
    assert here("SELECT", 5) == there("SELECT", 5) == "OK"

    wan.CONNECTED.clear()
    assert here("SET", "cart", "milk") == there("SET", "cart", "eggs") == "OK"
    it.sees("finds the link to the other site cut")
    it.look("link")
    wan.CONNECTED.set()
    other.wait_for("the merge", lambda: here("GET", "cart") == "eggs")
    it.page.goto(f"{it.site}#siblings?db=5")
    it.follow("cart")
    expect(it.card("Value 1")).to_contain_text("eggs")
    expect(it.card("Value 2")).to_contain_text("milk")
    it.press("Keep value 2")
    it.sees("Done. It has one value.")
    other.wait_for("the chosen value", lambda: there("GET", "cart") == "milk")
    wan.order(BINARY, it.nodes[2], "link", "remove")
    other.kill()


def a_proxy_shows_nothing_without_a_password(it):
    for site in it.nginx.sites:
        it.page.goto(f"{site}#siblings?key=cart:anna")
        expect(it.alert).to_contain_text("Without a password, the console serves only this node's own machine")
        expect(it.heading).to_have_text("Log in")
    it.look("proxy-refused")
    basic = f"Basic {base64.b64encode(proxy.LOGIN.encode()).decode()}"
    for forged in ({}, {"Origin": it.site.rstrip("/")}):
        said = post(it.nginx.plain_port, "/redynamo/console/call", ["DYNAMO.GET", "cart:anna"], Authorization=basic, **forged)
        assert said[0] == 403, said
    it.page.goto(f"{it.site}#history")
    it.sees("joined")


def logins_fail_and_end_with_plain_messages(it):
    it.ask("ACL", "SETUSER", "viewer", "on", ">sésame", "+dynamo|overview", "+dynamo|status")
    it.ask("CONFIG", "SET", "requirepass", "secret")
    expect(it.heading).to_have_text("Log in")
    it.log_in("viewer", "guess")
    expect(it.alert).to_have_text("The user name or password is wrong, or the user is disabled.")
    it.look("login")
    it.log_in("viewer", "sésame")
    expect(it.alert).to_contain_text("User viewer has no permissions to run")
    it.follow("Overview")
    expect(it.heading).to_contain_text("4 of 4 nodes answer")
    it.ask("ACL", "SETUSER", "viewer", "resetpass", ">other")
    expect(it.alert).to_have_text("Your login has expired. Log in again.")
    it.log_in("default", "secret")
    it.press("Log out")
    it.log_in("default", "secret")
    expect(it.heading).to_contain_text("4 of 4 nodes answer")


def the_console_works_through_nginx(it):
    cookies = [{"name": f"sso_{at}", "value": "x" * 4000, "domain": proxy.HOST, "path": "/"} for at in range(3)]
    it.page.context.add_cookies(cookies)
    for site in it.nginx.sites:
        for value in ("1", "2"):
            it.ask("DYNAMO.PUT", "proxied", "-", value)
        it.page.goto(site)
        it.log_in("default", "guess")
        expect(it.alert).to_contain_text("The user name or password is wrong")
        it.log_in("default", "secret")
        expect(it.heading).to_contain_text("4 of 4 nodes answer")
        it.follow("Siblings")
        it.follow("proxied")
        it.press("Keep value 2")
        it.sees("Done. It has one value.")
        assert it.ask("GETDEL", "proxied") == "1"
    it.follow("Overview")
    it.sees("4 of 4 nodes answer")
    it.look("proxy")


def a_node_that_hangs_or_dies_is_not_shown_as_well(it):
    it.nodes[2].process.send_signal(signal.SIGSTOP)
    expect(it.alert).to_contain_text("This node does not answer. This page shows the state of")
    it.nodes[2].kill()
    expect(it.alert).to_contain_text("This node cannot be reached.")
    it.look("unreachable")
    other = it.page.context.new_page()
    other.goto(it.alert.get_by_role("link", name="node-1").get_attribute("href"))
    assert other.url == f"http://127.0.0.1:{it.nodes[1].port + 20000}/#overview"
    expect(other.get_by_role("heading", level=1)).to_have_text("Log in")
    other.close()
    it.nodes[2].start()
    expect(it.alert).to_have_text("Your login has expired. Log in again.")


STEPS = [
    a_healthy_cluster_shows_its_traffic, a_node_dies_and_siblings_arise, history_and_activity_cover_other_nodes,
    siblings_are_resolved_by_keyboard, any_bytes_survive_and_so_does_an_unseen_value, the_charts_of_a_new_page_show_the_past,
    another_site_can_neither_read_nor_write, a_hundred_nodes_fit_on_the_page, a_join_looks_planned, a_backup_is_made_and_listed,
    usage_names_a_full_database_and_a_limited_user, a_second_site_shows_with_its_siblings, a_proxy_shows_nothing_without_a_password,
    logins_fail_and_end_with_plain_messages, the_console_works_through_nginx, a_node_that_hangs_or_dies_is_not_shown_as_well,
]

with tempfile.TemporaryDirectory() as directory, sync_playwright() as playwright, contextlib.ExitStack() as stack:
    cluster = nodes.cluster(stack, BINARY, 3, pathlib.Path(directory))
    for node in cluster:
        subprocess.run([BINARY, "wait", "--port", str(node.port)], check=True, stdout=subprocess.DEVNULL)
    chromium = shutil.which("chromium") or sys.exit("chromium is not on the PATH")
    flags = ["--disable-gpu", "--disable-quic", "--no-proxy-server", f"--host-resolver-rules=MAP {proxy.HOST} 127.0.0.1"]
    browser = playwright.chromium.launch(executable_path=chromium, args=flags)
    stack.callback(browser.close)
    context = browser.new_context(viewport=DESKTOP, ignore_https_errors=True)
    operator = Operator(context.new_page(), cluster, stack, pathlib.Path(directory))
    for step in STEPS:
        step(operator)
        assert not operator.errors, operator.errors
        print("ok", step.__name__.replace("_", " "), flush=True)
