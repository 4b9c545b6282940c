"""The console's pages, as a user sees them."""

import re
import time

import pytest
from playwright.sync_api import Error, expect

from cluster import Cluster
from support import login_url, mount

MAX_FIRST_PAGE_BYTES = 200 << 10
# The history of a new cluster is short. After an hour, it has 360 samples of at most 110 bytes.
MAX_HISTORY_BYTES = 360 * 110
# The text that shows that each page has its data.
PAGES = {
    "Overview": "Requests saved",
    "Files": "data/",
    "Mounts": "s3://store/data",
    "Pins": "/data/set/hot.bin",
    "Clients": "Finished",
    "Servers": "Serving",
    "Pending operations": "There are no pending operations",
}


def log_in(page, url):
    page.goto(url)
    expect(page.locator("#content > *").first).to_be_visible()


def open_page(page, title):
    page.get_by_role("navigation", name="Pages").get_by_role("link", name=title).click()
    expect(page.get_by_role("heading", level=1)).to_have_text(title)


def browse(page, path):
    page.evaluate("path => location.hash = `#/files?path=${encodeURIComponent(path)}`", path)


def row(page, name):
    return page.get_by_role("row").filter(has_text=name)


def tile(page, title):
    return page.locator(".tile").filter(has=page.get_by_role("heading", name=title, exact=True))


def test_the_first_page_is_small(cluster, page, capsys):
    log_in(page, login_url(cluster))
    entries = "[...performance.getEntriesByType('navigation'), ...performance.getEntriesByType"
    size = sum(page.evaluate(entries + "('resource')].map(entry => entry.transferSize)"))
    millis = page.evaluate("performance.getEntriesByName('rendered')[0].startTime")
    with capsys.disabled():
        print(f"\nthe first page has {size / 1024:.0f} KiB and rendered in {millis:.0f} ms")
    assert 0 < size < MAX_FIRST_PAGE_BYTES - MAX_HISTORY_BYTES


def test_numbers_are_formatted_without_loading_locale_data(cluster, page):
    page.add_init_script("delete Intl.NumberFormat")
    log_in(page, login_url(cluster))
    script = "async values => values.map((await import('/console/format.js')).count)"
    texts = page.evaluate(script, [0, 0.1234, 99.96, 999.5, 1234567])
    assert texts == ["0", "0.123", "100", "1,000", "1,234,567"]


def test_a_login_url_works_once_and_logging_out_ends_the_session(cluster, page, screenshot):
    url = login_url(cluster)
    page.goto(url.split("/console/")[0])
    expect(page.get_by_text("arustio admin console")).to_be_visible()
    log_in(page, url)
    assert "login=" not in page.url
    assert page.evaluate("document.cookie") == ""
    page.reload()
    expect(page.get_by_role("region", name="Health")).to_contain_text("Healthy")
    page.get_by_role("button", name="Log out").click()
    expect(page.get_by_role("heading", name="Log in to Arustio")).to_be_visible()
    page.goto(url)
    expect(page.get_by_text("has already been used")).to_be_visible()
    screenshot("login")


def test_chromium_accepts_the_default_certificate_after_a_warning(cluster, browser, page):
    url = login_url(cluster).replace("http://", "https://")
    # A certificate from the cluster's CA causes ERR_CERT_INVALID, which no user can override.
    with browser.new_context() as strict, pytest.raises(Error, match="ERR_CERT_AUTHORITY_INVALID"):
        strict.new_page().goto(url)
    log_in(page, url)
    assert [cookie["secure"] for cookie in page.context.cookies()] == [True]


@pytest.mark.parametrize(("theme", "width"), [("light", 1280), ("dark", 360)])
def test_every_page_shows_its_data_and_fits_the_window(cluster, page, screenshot, theme, width):
    page.emulate_media(color_scheme=theme)
    page.set_viewport_size({"width": width, "height": 800})
    log_in(page, login_url(cluster))
    for title, text in PAGES.items():
        open_page(page, title)
        expect(page.locator("#content")).to_contain_text(text)
        assert page.evaluate("document.documentElement.scrollWidth") <= width, title
        screenshot(f"{title.split()[0].lower()}-{theme}")


def test_the_theme_follows_the_system_until_the_user_selects_one(cluster, page):
    light, dark = "rgb(245, 246, 248)", "rgb(14, 17, 22)"
    log_in(page, login_url(cluster))
    for scheme, color in ("dark", dark), ("light", light):
        page.emulate_media(color_scheme=scheme)
        expect(page.locator("body")).to_have_css("background-color", color)
    page.get_by_role("button", name="Theme").click()
    page.reload()
    expect(page.locator("body")).to_have_css("background-color", dark)


def test_the_keyboard_reaches_the_explanation_of_a_file(cluster, page, screenshot):
    def activate(name):
        target = page.get_by_role("link", name=name, exact=True)
        expect(target).to_be_visible()
        for _ in range(30):
            page.keyboard.press("Tab")
            if target.evaluate("link => link === document.activeElement"):
                return page.keyboard.press("Enter")
        pytest.fail(f"the Tab key does not reach {name}")

    log_in(page, login_url(cluster))
    activate("Files")
    activate("data/")
    activate("set/")
    expect(row(page, "hot.bin")).to_contain_text("100%")
    expect(row(page, "cold.bin")).to_contain_text("MiB0%")
    activate("hot.bin")
    expect(tile(page, "Cached")).to_contain_text("100%")
    expect(tile(page, "Cost of a read")).to_contain_text("0 B from the store")
    expect(page.get_by_text("by the pin on /data/set/hot.bin")).to_be_visible()
    screenshot("explain")
    activate("data")
    expect(row(page, "set/")).to_contain_text("4 MiB75%")


def test_pins_show_their_cached_share_and_a_path_without_data(cluster, page):
    mount(cluster, "/pinned", {"deleted.bin": b"x"})
    cluster.run("arustio", "fs", "pin", "--no-load", "/pinned/deleted.bin")
    cluster.run("arustio", "fs", "rm", "/pinned/deleted.bin")
    log_in(page, login_url(cluster))
    open_page(page, "Pins")
    expect(row(page, "hot.bin")).to_contain_text("Active100%")
    expect(row(page, "deleted.bin")).to_contain_text("No data at this path")
    cluster.run("arustio", "fs", "unpin", "/pinned/deleted.bin")


def test_names_with_markup_or_control_characters_are_shown_as_text(cluster, page, screenshot):
    names = {
        "<img src=x onerror=alert(1)>": "<img src=x onerror=alert(1)>",
        "\"'><script>alert(1)": "\"'><script>alert(1)",
        "a&path=b #c+d%41?": "a&path=b #c+d%41?",
        "line\nbreak\x1b[31m": "line\\u{a}break\\u{1b}[31m",
        "photo\u202egnp.exe": "photo\\u{202e}gnp.exe",
    }
    mount(cluster, "/names", {f"<b>/{name}": b"x" for name in names})
    log_in(page, login_url(cluster))
    browse(page, "/names/<b>")
    expect(page.locator(".entry")).to_have_count(len(names))
    screenshot("names")
    for shown in names.values():
        page.get_by_role("link", name=shown, exact=True).click()
        expect(page.locator(".breadcrumbs li")).to_have_text(["Root", "names", "<b>", shown])
        expect(tile(page, "Size")).to_contain_text("1 B")
        assert page.locator("#content :is(img, script, b)").count() == 0
        page.go_back()


def test_a_large_directory_is_shown_in_pages(cluster, page):
    mount(cluster, "/large", {f"{number:03}": b"" for number in range(120)})
    log_in(page, login_url(cluster))
    browse(page, "/large")
    expect(page.locator(".entry")).to_have_count(100)
    page.get_by_role("link", name="Next page").click()
    expect(page.locator(".entry")).to_have_count(20)
    page.get_by_label("Start after name").fill("117")
    page.keyboard.press("Enter")
    expect(page.locator(".entry")).to_have_text(["118", "119"])


def test_a_user_sees_their_mounts_until_they_are_removed(cluster, page):
    token = re.search(r"arustio_user_\w+", cluster.run("arustio", "admin", "user", "add", "ann"))[0]
    cluster.run("arustio", "admin", "grant", "ann", "/data", "read")
    log_in(page, login_url(cluster, token))
    expect(page.locator("#nav a")).to_have_text(["Files", "Mounts", "Pending operations"])
    expect(page.locator(".entry")).to_have_text(["data/"])
    page.evaluate("location.hash = '#/clients'")
    expect(page.get_by_role("alert")).to_contain_text("Access denied")
    open_page(page, "Mounts")
    expect(row(page, "/data")).to_be_visible()
    cluster.run("arustio", "admin", "user", "remove", "ann")
    page.reload()
    expect(page.get_by_text("its user was removed")).to_be_visible()


def test_the_charts_show_reads_and_keep_the_focus_when_they_refresh(cluster, page):
    log_in(page, login_url(cluster))
    expect(tile(page, "Hit ratio")).to_contain_text("of 3 MiB read")
    chart = page.get_by_role("slider", name="Hit ratio")
    expect(chart.locator(".line")).not_to_have_count(0)
    chart.press("Home")
    expect(chart).to_have_attribute("aria-valuenow", "0")
    chart.evaluate("element => element.dataset.old = ''")
    expect(chart).not_to_have_attribute("data-old", "")
    expect(chart).to_be_focused()


def test_the_bytes_of_a_load_are_shown_as_downloaded(cluster, page):
    # The only download of this size is the load of the pinned file.
    log_in(page, login_url(cluster))
    expect(tile(page, "Bytes saved")).to_contain_text("MiB downloaded from stores")
    open_page(page, "Clients")
    expect(page.get_by_role("cell", name="3 MiB", exact=True).first).to_be_visible()


def test_the_charts_show_writes_and_store_latency_with_gaps_for_idle_samples(cluster, page):
    def replace_samples(route):
        idle = [0] * 6 + [None] * 2
        busy = [0, 0, 0, 5, 0, 30 << 20, 31_500, 2_500_000]
        samples = [[n * 10_000, *it] for n, it in enumerate([busy, idle, busy, idle])]
        route.fulfill(json={"interval": 10, "samples": samples})

    page.route("**/api/history*", replace_samples)
    log_in(page, login_url(cluster))
    writes = page.get_by_role("slider", name="Write throughput")
    expect(writes).to_have_attribute("aria-valuetext", re.compile("To stores 3 MiB/s$"))
    latency = page.get_by_role("slider", name="Store latency")
    expect(latency).to_have_attribute("aria-valuetext", re.compile("Mean 31.5 ms, p99 .* 2.5 s$"))
    expect(latency.locator(".store .line")).to_have_count(2)


def test_a_block_in_memory_and_on_disk_counts_once(cluster, page):
    def replace_nodes(route):
        view = route.fetch().json()
        memory = {"name": "memory", "used": 1 << 20, "capacity": 2 << 20}
        disk = {"name": "disk", "used": 4 << 20, "capacity": 8 << 20}
        node = view["nodes"][0]
        view["nodes"] = [node | {"tiers": tiers} for tiers in ([memory, disk], [memory], [])]
        route.fulfill(json=view)

    page.route("**/api/cluster*", replace_nodes)
    log_in(page, login_url(cluster))
    expect(tile(page, "Cache used")).to_contain_text("5 MiBof 10 MiB; 2 MiB of it in memory")


def test_finished_commands_share_a_row_for_each_user_and_host(cluster, page):
    def replace_clients(route):
        client = route.fetch().json()["rows"][0]
        traffic = client["traffic"] | {"downloaded_bytes": 1 << 20}
        finished = client | {"kind": "cli", "active": False, "host": "one", "traffic": traffic}
        changes = [{}, {}, {}, {"host": "two"}, {"active": True}, {"kind": "fuse"}]
        route.fulfill(json={"rows": [finished | it for it in changes], "total": len(changes)})

    page.route("**/api/clients*", replace_clients)
    log_in(page, login_url(cluster))
    open_page(page, "Clients")
    states = ["Connected", "Disconnected", "Finished", "Finished"]
    expect(page.locator("td:nth-child(3) .badge")).to_have_text(states)
    expect(row(page, "3 commands").locator("td:nth-child(7)")).to_have_text("3 MiB")
    expect(page.locator(".footnote")).to_have_count(0)


def test_local_cache_hits_are_labeled_as_an_estimate(cluster, page):
    def add_local_bytes(route):
        view = route.fetch().json()
        view["summary"]["traffic"]["local_bytes"] = 1 << 20
        view["summary"]["traffic"]["saved_bytes"] = 3 << 20
        route.fulfill(json=view)

    log_in(page, login_url(cluster))
    expect(tile(page, "Hit ratio")).to_contain_text("of 3 MiB read")
    page.route("**/api/cluster*", add_local_bytes)
    page.reload()
    expect(tile(page, "Bytes saved")).to_contain_text("≈ 3 MiBincludes an estimated 1 MiB")
    expect(tile(page, "Hit ratio")).to_contain_text("≈")


def test_negative_savings_are_shown_as_a_loss(cluster, page):
    def add_loss(route):
        view = route.fetch().json()
        view["summary"]["traffic"].update(saved_requests=-12345, saved_bytes=-2048)
        route.fulfill(json=view)

    page.route("**/api/cluster*", add_loss)
    log_in(page, login_url(cluster))
    expect(tile(page, "Requests saved").locator("strong")).to_have_text("12,345 loss")
    expect(tile(page, "Bytes saved").locator("strong")).to_have_text("2 KiB loss")


def test_the_overview_reports_a_missing_leader_and_a_stopped_server(
    bin_dir, tmp_path, page, screenshot
):
    with Cluster(bin_dir, tmp_path) as cluster:
        others = "second", "third"
        for name in others:
            cluster.add_server(name, "metadata")
        while "learner" in cluster.run("arustio", "admin", "raft", "list"):
            time.sleep(0.1)
        for name in others:
            cluster.kill(name)
        log_in(page, login_url(cluster))
        health = page.get_by_role("region", name="Health")
        expect(health).to_contain_text(re.compile("Unavailable.*no leader"))
        expect(page.locator("td .badge")).to_have_text(["Unknown"] * 3)
        screenshot("no-leader")
        cluster.kill("meta-1", "TERM")
        expect(page.get_by_role("alert")).to_contain_text(re.compile("No connection.*out of date"))
