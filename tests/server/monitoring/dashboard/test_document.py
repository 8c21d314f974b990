"""The dashboard in a real browser: it shows what the files of the runs say."""

import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from socket import create_server

import pytest
from support.browser import Browser, needs_chromium, open_browser
from support.cluster import wait_until
from support.loopback import loopback_server
from support.parity import run_simulated
from support.run_files import RunFiles
from support.samples import small

from comlad.rounds.permutation import draw_tasks
from comlad.system.locks import lock
from comlad_server.ledger.accounts import Layer, Purpose
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.monitoring.dashboard.access import Access
from comlad_server.monitoring.dashboard.baselines import Baseline, Baselines
from comlad_server.monitoring.dashboard.contents import render, write_dashboard
from comlad_server.monitoring.dashboard.http_server import DashboardServer
from comlad_server.monitoring.dashboard.views import RunViews
from comlad_server.records.events.startup import DashboardServed
from comlad_server.records.json_values import to_json_values

pytestmark = [pytest.mark.central, needs_chromium]

HOSTILE = '</script><img src=x onerror="window.attacked = 1"><b>"&amp;\u2028\\u003c'


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with open_browser(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


@pytest.fixture(autouse=True)
def no_errors(browser: Browser) -> Iterator[None]:
    yield
    assert not browser.errors


@pytest.fixture
def run(tmp_path: Path) -> RunFiles:
    run = RunFiles(tmp_path / "run", rounds=4)
    far = {"distance": [0.5, 8.25, None], "seconds": [0.25, 0.5, None]}
    run.add({"loss": 0.75, "accuracy": 0.5, "stray": [[2, "late"]] * 2})
    run.add({"rejected": {"2": "too large"}, "missing": [0]})
    run.add({"loss": 0.125, "accuracy": 0.875, "replies": far})
    return run


@contextmanager
def served(root: Path, port: int = 0) -> Iterator[str]:
    """The URL of a page with all runs below a directory; port 0: a free one."""
    is_over = threading.Event()
    views = RunViews(root, None, lambda: None, is_over)
    listener = create_server(("127.0.0.1", port))
    with DashboardServer(render(None), views, Access("", "comlad")).serving(listener):
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/"
        finally:
            is_over.set()


def cells(browser: Browser, *headings: str) -> list[list[str]]:
    """For each device, the text of the shown columns with these headings."""
    shown = browser.texts("th:not([hidden])")
    texts = browser.texts("tbody td:not([hidden])")
    rows = [texts[start : start + len(shown)] for start in range(0, len(texts), len(shown))]
    return [[row[shown.index(heading)] for heading in headings] for row in rows]


def test_shows_what_the_files_say(run: RunFiles, browser: Browser) -> None:
    browser.open(write_dashboard(run.directory).as_uri())

    rows = browser.texts("tbody tr")
    assert browser.texts("#name, #closed") == ["small", "round 3 of 4"]
    assert browser.texts("figure:not([hidden]) output") == ["0.125", "87.5%"]
    # In each of 3 rounds, each of 3 devices sends 120 B and receives 1,200 B.
    # The last three totals are the missing, rejected and stray replies.
    assert browser.texts("#totals dd")[-5:] == ["1.08 kB", "10.8 kB", "1", "1", "2"]
    measured = cells(
        browser,
        "Device",
        "State",
        "Distance",
        "Reply time",
        "Message bytes up",
        "Message bytes down",
    )
    assert measured[1] == ["1", "✓ replied", "8.25", "500 ms", "360 B", "3.6 kB"]
    assert "rejected replies: 1; stray replies: 2" in rows[2]
    assert cells(browser, "Latest failure")[2] == ["rejected in round 1\ntoo large"]
    assert browser.run("figures[0].tables") == [[[1, 2, 3], [0.75, 0.5, 0.125]]]


def test_names_devices_whose_rounding_differs(run: RunFiles, browser: Browser) -> None:
    run.add({"mismatched_builds": {"0": "MKL", "1": "<b>ARM", "2": "MKL"}})

    browser.open(write_dashboard(run.directory).as_uri())

    (text,) = browser.texts("#mismatched-builds")
    assert re.search(r"Devices 0, 2\b.*MKL.*Device 1\b.*<b>ARM", text)


def test_names_devices_that_audits_have_caught(run: RunFiles, browser: Browser) -> None:
    finding = {"device": 1, "round": 3, "kind": "wrong", "reason": "its reply is all zeros"}
    run.configure(audit={})
    run.add({"audited": [1], "caught": [finding]})

    browser.open(write_dashboard(run.directory).as_uri())

    assert browser.texts("#audits") == [
        "1 audit, 1 device excluded.\nDevice 1 was caught in round 3: its reply is all zeros."
    ]


def test_text_from_outside_stays_text(tmp_path: Path, browser: Browser) -> None:
    run = RunFiles(tmp_path)
    run.configure(name=HOSTILE, attack={"kind": HOSTILE})
    run.add({"rejected": {"0": HOSTILE}, "metrics": {HOSTILE: 1.0}})

    browser.open(write_dashboard(run.directory).as_uri())
    shown = browser.run("document.body.textContent")

    assert browser.run("document.querySelectorAll('img, b b').length") == 0
    assert browser.run("window.attacked") is None
    assert browser.run("document.querySelector('#name').textContent") == HOSTILE
    assert shown.count(HOSTILE) >= 4


def test_shows_the_table_of_devices_and_an_error_as_text(run: RunFiles, browser: Browser) -> None:
    run.configure(devices={"count": 3, "names": ["Lyon", "<b>Oslo", ""]})
    failures = {"1": {"reason": "exception", "text": HOSTILE}}
    versions = {"0": "1.0", "1": "<img>"}
    run.add({"missing": [1], "failures": failures, "script_versions": versions})

    browser.open(write_dashboard(run.directory).as_uri())
    name, counted, version, failure = cells(
        browser, "Name", "Rounds counted", "Version", "Latest failure"
    )[1]
    browser.run("document.querySelector('[name=columns][value=measured]').click()")
    browser.wait("document.querySelector('td.distance:not([hidden])')")

    # Device 1 counts in the fixture's 3 rounds, but not in the added round.
    assert (name, counted, version) == ("<b>Oslo", "3", "<img>")
    assert failure.startswith("exception in round 3\n</script><img")
    assert browser.run("document.querySelectorAll('img, b').length") == 0
    assert "different versions" in browser.texts("#warnings li")[0]
    assert "Version" not in browser.texts("th:not([hidden])")


@pytest.mark.long
def test_shows_a_run_before_its_first_round(tmp_path: Path, browser: Browser) -> None:
    run = RunFiles(tmp_path)
    run.configure(devices={"count": 3, "byzantine": 1, "redraw": True})

    browser.open(write_dashboard(run.directory).as_uri())

    assert browser.texts("#closed, #byzantine-note") == [
        "round 0 of 100",
        "The Byzantine devices are redrawn every round.",
    ]
    assert browser.texts("figure:not([hidden])") == []


def test_devices_that_were_never_asked_have_not_replied(run: RunFiles, browser: Browser) -> None:
    run.cut(0)
    run.add({"participants": [0, 1]}, {"participants": [1, 0], "missing": [0]})

    browser.open(write_dashboard(run.directory).as_uri())

    states = [state.split("\n")[0] for (state,) in cells(browser, "State")]
    assert states == ["✓ replied", "✓ replied", "– no reply"]


def test_tells_bytes_of_shared_connections(run: RunFiles, browser: Browser) -> None:
    total = {"payload": 50, "message": 5000}
    run.cut(0)
    run.add({"bytes": {"up": {"payload": 1, "message": 360}, "down": total}})

    browser.open(write_dashboard(run.directory).as_uri())

    assert "1.4 kB received" in browser.texts("#table-note")[0]  # 5,000 B − 3 devices × 1,200 B


@pytest.mark.long
def test_a_backdoor_gets_a_third_plot(run: RunFiles, browser: Browser) -> None:
    run.add({"loss": 0.125, "accuracy": 0.875, "metrics": {"attack_success_rate": 0.995}})

    browser.open(write_dashboard(run.directory).as_uri())

    assert browser.texts("figure:not([hidden]) output") == ["0.125", "87.5%", "99.5%"]


@pytest.mark.long
def test_each_plot_can_show_every_metric(run: RunFiles, browser: Browser) -> None:
    run.cut(0)
    run.add({"loss": 2e250, "metrics": {"test_loss": 3.0}})

    browser.open(write_dashboard(run.directory).as_uri())
    before = browser.texts("figure:not([hidden]) output")
    browser.run("figures[0].choice.value = 'test_loss'; figures[0].choice.onchange()")
    browser.wait("figures[0].legend.querySelector('output').textContent === '3'")

    assert before == ["2.000e250", "3"]  # not the loss twice


def test_shows_the_held_out_loss_and_the_names_of_site_metrics_as_text(
    run: RunFiles, browser: Browser
) -> None:
    name = "</script><img src=x>"
    reports = {
        "1": {"round": 3, "metrics": {name: 7.0}},
        "2": {"round": 3, "metrics": {"constructor": 1}},
    }
    run.add({"loss": 0.5, "metrics": {"held_out_loss": 0.75}, "claimed": {"reports": reports}})

    browser.open(write_dashboard(run.directory).as_uri())

    assert browser.texts("figure:first-child li") == [
        "small, training\n0.5",
        "small, held-out\n0.75",
    ]
    assert f"Claimed {name}" in browser.texts("th")
    assert "\t7\t–\t" in browser.texts("tbody tr")[1]


@pytest.mark.long
def test_an_axis_has_numbers_also_if_the_loss_diverges(run: RunFiles, browser: Browser) -> None:
    run.add({"loss": 2e250})

    browser.open(write_dashboard(run.directory).as_uri())

    assert browser.run("figures[0].plot.axes[1]._values.filter(Boolean).length") > 2


def test_marks_byzantine_devices_by_default(run: RunFiles, browser: Browser) -> None:
    run.configure(devices={"count": 3, "byzantine": [1]})
    browser.open(write_dashboard(run.directory).as_uri())

    before = browser.texts("tbody .mark")
    browser.run("document.querySelector('#byzantine').click()")
    browser.wait("!document.querySelector('tr.byzantine')")

    assert before == ["", "◆ Byzantine", ""]
    assert browser.texts("tbody .mark") == [""] * 3


@pytest.mark.long
def test_sorts_devices_with_the_keyboard(run: RunFiles, browser: Browser) -> None:
    browser.open(write_dashboard(run.directory).as_uri())
    browser.run("document.querySelector('#byzantine').focus()")

    headings = browser.texts("th:not([hidden])").index("Distance") + 1
    for key in ("Tab", *["Tab"] * headings, "Enter"):  # the table, and then its headings
        browser.press(key)
    browser.wait("document.querySelector('[aria-sort=descending]')")

    assert browser.texts("[aria-sort=descending]") == ["Distance"]
    assert browser.texts("tbody td:first-child") == ["1", "0", "2"]


@pytest.mark.long
def test_fits_on_a_phone(run: RunFiles, browser: Browser) -> None:
    size = {"width": 360, "height": 800, "deviceScaleFactor": 1, "mobile": True}
    browser.command("Emulation.setDeviceMetricsOverride", **size)
    try:
        browser.open(write_dashboard(run.directory).as_uri())

        assert browser.run("document.documentElement.scrollWidth") == 360
    finally:
        browser.command("Emulation.clearDeviceMetricsOverride")


@pytest.mark.long
def test_follows_a_run_and_stays_after_the_server(run: RunFiles, browser: Browser) -> None:
    with served(run.directory.parent) as url:
        browser.open(url)
        before = browser.texts("#closed")
        run.add({"loss": 0.0625})
        run.finish()
        browser.wait("find('state').textContent.includes('Finished')")

    browser.wait("find('notice').textContent.includes('The server has exited')")
    assert before == ["round 3 of 4"]
    assert browser.texts("#closed") == ["round 4 of 4"]
    assert browser.texts("figure:not([hidden]) output")[0] == "0.0625"


@pytest.mark.long
def test_follows_a_run_that_another_server_resumes(run: RunFiles, browser: Browser) -> None:
    with served(run.directory.parent) as url:
        browser.open(url)
        browser.run("events.close()")  # as browsers do after an error such as 503
        run.add({})
        browser.wait("find('closed').textContent === 'round 4 of 4'")
    browser.wait("find('notice').textContent")

    run.configure(rounds=9)
    with served(run.directory.parent, int(url.rstrip("/").rpartition(":")[2])):
        browser.wait("find('closed').textContent === 'round 4 of 9'")

        assert browser.texts("#notice") == [""]


@pytest.mark.long
def test_compares_runs_by_name(run: RunFiles, browser: Browser) -> None:
    other = RunFiles(run.directory.parent / "a b" / "ü & #")
    other.configure(name="other", seed=7)
    other.add({"loss": 5.0}, {"loss": None}, {"loss": 3.0})

    with served(run.directory.parent) as url:
        browser.open(f"{url}#run")
        browser.wait("document.querySelector('#other-runs input')")
        browser.run("document.querySelector('#other-runs input').click()")
        browser.wait("figures[0].tables.length === 2")

        assert browser.run("figures[0].tables[1]") == [[1, 2, 3], [5.0, None, 3.0]]
        assert browser.texts("figure:first-child li") == ["small\n0.125", "other\n3"]
        assert browser.texts("#other-runs label") == ["other\n3 rounds, other seed"]


def test_tells_runs_of_the_same_name_apart(run: RunFiles, browser: Browser) -> None:
    twin = RunFiles(run.directory.with_name("twin"))
    twin.add({"loss": 5.0})

    browser.open(write_dashboard(run.directory, twin.directory).as_uri())

    assert browser.texts("figure:first-child li span") == ["small (run)", "small (twin)"]


# The name and the color of each row of the table of methods.
TABLE_ROWS = """[...document.querySelectorAll('#baselines tr:has(td)')].map((row) =>
  [row.cells[0].innerText, getComputedStyle(row.querySelector('i')).backgroundColor])"""
# The name, the colors in the legend and in the plot, and the last value of each curve of the loss.
CURVES = """[...figures[0].legend.children].map((entry, i) => [
  entry.querySelector('span').innerText,
  getComputedStyle(entry.querySelector('line')).stroke,
  element('i', { style: `color: ${figures[0].plot.series[i + 1].stroke()}` }).style.color,
  figures[0].plot.data[i + 1].at(-1),
])"""
# These labels are not in the order of their directories, and their runs have different names.
LABELS = [f"method {letter} with a label of some length" for letter in "gcafbed"]


@pytest.fixture
def baselines(run: RunFiles) -> list[Path]:
    """The sorted directories of seven baselines. The loss of a baseline is its row's number."""
    listed = []
    for row, label in enumerate(LABELS, start=1):
        path = f"../comparison/{label.split()[1]}"
        baseline = RunFiles(run.directory / path, rounds=4)
        baseline.add(*[{"loss": float(row), "accuracy": 0.5}] * 3)
        baseline.finish(accuracy=0.5)
        listed.append(Baseline(label, path))
    Baselines(listed, own_label="mine").write(run.directory)
    return sorted((run.directory.parent / "comparison").iterdir())


def assert_curves_match_the_table(browser: Browser) -> None:
    rows = browser.run(TABLE_ROWS)
    losses = [0.125, *range(1, 8)]

    assert [name for name, _ in rows] == ["this run: mine, so far", *LABELS]
    assert len({color for _, color in rows}) == 8
    assert browser.run(CURVES) == [
        [name, color, color, loss] for (name, color), loss in zip(rows, losses, strict=True)
    ]
    assert browser.texts("#other-runs span") == LABELS


@pytest.mark.parametrize(("width", "color_scheme"), [(1140, "light"), (390, "dark")])
def test_curves_have_the_names_colors_and_order_of_the_table(
    run: RunFiles, baselines: list[Path], resizable: Browser, width: int, color_scheme: str
) -> None:
    browser = resizable
    browser.emulate(width, color_scheme)

    browser.open(write_dashboard(run.directory, *baselines).as_uri())

    assert_curves_match_the_table(browser)
    assert browser.run("document.documentElement.scrollWidth") == width


@pytest.mark.long
@pytest.mark.usefixtures("baselines")
def test_a_served_page_draws_the_baselines_of_its_table(run: RunFiles, browser: Browser) -> None:
    with served(run.directory.parent) as url:
        browser.open(f"{url}#run")
        browser.wait("figures[0].tables.length === 8")

        assert_curves_match_the_table(browser)


def test_hiding_a_curve_keeps_the_colors_of_the_others(
    run: RunFiles, baselines: list[Path], browser: Browser
) -> None:
    browser.open(write_dashboard(run.directory, *baselines).as_uri())
    own, _hidden, *others = browser.run(CURVES)

    browser.run("document.querySelector('#other-runs input').click()")
    browser.wait_for_drawing()
    browser.run("render()")
    browser.wait_for_drawing()

    assert browser.run(CURVES) == [own, *others]


@pytest.mark.long
def test_turns_to_the_next_run_of_a_study(run: RunFiles, browser: Browser) -> None:
    root = run.directory.parent
    with served(root) as url, lock(run.directory / "rounds.jsonl"):  # as a run in progress
        browser.open(url)
        following = RunFiles(root / "following")
        following.configure(name="the following run")
        following.add({})
        browser.wait("runs.length === 2")
        before = browser.texts("#name")
        run.finish()
        browser.wait("find('name').textContent === 'the following run'")

        browser.wait("figures[0].tables.length === 2")  # the curves of the first one stay
        assert before == ["small"]


# For each device id, the columns whose center lies inside one of the row's marks.
MARKED_COLUMNS = """(() => {
  const ground = document.querySelector('#matrix .ground').getBBox();
  const rows = [...document.querySelectorAll('#matrix .row')];
  const center = (i) => new DOMPoint(
    ground.x + (i + 0.5) * ground.width / rows.length, ground.height / rows.length / 2);
  return Object.fromEntries(rows.map((row) => [row.dataset.device,
    [...rows.keys()].filter((i) => row.querySelector('.cells').isPointInFill(center(i)))]));
})()"""
# The texts of the drawing that overlap another text, or stick out of the drawing.
COLLIDING_TEXTS = """(() => {
  const frame = find('matrix').getBoundingClientRect();
  const texts = [...document.querySelectorAll('#matrix text')];
  const boxes = texts.map((text) => text.getBoundingClientRect());
  const overlap = (a, b) => a !== b && Math.min(a.right, b.right) - Math.max(a.left, b.left) > 1
    && Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top) > 3;
  const collides = (a) => a.left < frame.left - 2 || a.right > frame.right + 2
    || boxes.some((b) => overlap(a, b));
  return texts.filter((_, i) => collides(boxes[i])).map((text) => text.textContent);
})()"""


def drawing_texts(browser: Browser, selector: str) -> list[str]:
    found = f"document.querySelectorAll('#matrix {selector}')"
    return list(browser.run(f"[...{found}].map((text) => text.textContent)"))


@pytest.fixture
def resizable(browser: Browser) -> Iterator[Browser]:
    yield browser
    browser.command("Emulation.clearDeviceMetricsOverride")
    browser.command("Emulation.setEmulatedMedia", features=[])


@pytest.mark.long
def test_draws_a_round_with_its_tasks_bytes_and_influence(run: RunFiles, browser: Browser) -> None:
    run.configure(coding={"kind": "cyclic", "load": 2}, devices={"count": 3, "byzantine": [0]})
    assignment = {"tasks": [2, 0, 1], "permutation": [1, 2, 0]}
    influence = [0.25, 0.75, None]
    run.add({"assignment": assignment, "missing": [2], "replies": {"influence": influence}})

    browser.open(write_dashboard(run.directory).as_uri())

    assert browser.texts("#coding-title") == ["Gradient coding in round 4"]
    assert drawing_texts(browser, ".subset") == ["1", "2", "0"]
    # Task t covers the columns t and (t + 1) mod 3. The rows are sorted by task.
    assert browser.run(MARKED_COLUMNS) == {"0": [0, 2], "1": [0, 1], "2": [1, 2]}
    assert drawing_texts(browser, ".id") == ["1", "2", "0 ◆"]
    assert drawing_texts(browser, "text.influence") == ["75.0%", "–", "25.0%"]
    assert drawing_texts(browser, "text.sent") == ["100 B"] * 3
    assert drawing_texts(browser, ".unused .outcome") == ["missing"]
    assert drawing_texts(browser, ".copies") == ["2", "1", "1"]  # device 2 does not count
    assert browser.texts("#picked-text")[0].startswith("Task 2: subsets 0, 1. It sent 100")

    browser.run("find('coding-byzantine').click()")
    browser.wait("!document.querySelector('#matrix .marked')")
    assert drawing_texts(browser, ".id") == ["1", "2", "0"]


@pytest.mark.long
def test_has_no_drawing_without_coding(run: RunFiles, browser: Browser) -> None:
    browser.open(write_dashboard(run.directory).as_uri())

    assert browser.run("find('coding').offsetHeight") == 0


@pytest.mark.long
@pytest.mark.parametrize(("count", "load"), [(10, 3), (30, 4), (100, 15)])
def test_the_drawing_is_exact_and_legible_at_every_width(
    count: int, load: int, tmp_path: Path, resizable: Browser
) -> None:
    browser = resizable
    prepared = small(f"devices.count={count}", f"coding.load={load}", "rounds=1")
    run_simulated(prepared, tmp_path)
    tasks, permutation = draw_tasks(prepared.method, prepared.experiment.seed, round=0)
    subsets = prepared.method.coding.subsets(tasks, permutation).tolist()
    browser.open(write_dashboard(tmp_path).as_uri())

    for width, color_scheme in [(1140, "light"), (375, "dark")]:
        browser.emulate(width, color_scheme)
        for order, columns in [("id", range(count)), ("task", permutation.tolist())]:
            browser.run(f"document.querySelector('[name=order][value={order}]').click()")
            browser.wait_for_drawing()

            marked = browser.run(MARKED_COLUMNS)
            drawn = [sorted(columns[i] for i in marked[str(device)]) for device in range(count)]
            assert drawn == subsets
            assert browser.run(COLLIDING_TEXTS) == []
            assert browser.run("document.documentElement.scrollWidth") == width


@pytest.mark.long
def test_the_first_screen_has_the_outcome_and_the_drawing(
    tmp_path: Path, resizable: Browser
) -> None:
    browser = resizable
    # The mean ignores f, so the page also has a warning.
    prepared = small("devices.count=10", "rounds=2", aggregator={"kind": "mean"})
    run_simulated(prepared, tmp_path)
    Baselines([Baseline("<b>itself", ".")]).write(tmp_path)
    browser.open(write_dashboard(tmp_path).as_uri())

    for width in (1280, 390):
        browser.emulate(width)
        browser.wait_for_drawing()

        outcome, warnings, drawing = (
            browser.run(f"find('{name}').getBoundingClientRect().bottom")
            for name in ("outcome", "to-warnings", "matrix")
        )
        assert 0 < outcome < warnings < drawing < 700  # 800 pixels, less the browser's own bars
        assert browser.run("document.documentElement.scrollWidth") == width
    assert browser.texts("#baselines td:first-child")[1] == "<b>itself"


def test_shows_the_verdict_first_and_as_text(run: RunFiles, browser: Browser) -> None:
    run.finish(verdict={"kind": "untrained", "reason": "<b>zeros</b>", "exit_status": 1})

    browser.open(write_dashboard(run.directory).as_uri())

    assert "has left the model untrained" in browser.texts("h1")[0]
    assert browser.texts("#verdict") == ["Untrained: <b>zeros</b>"]
    assert browser.texts("#state") == ["✕ Failed"]


def test_does_not_repeat_the_kind_of_the_verdict(run: RunFiles, browser: Browser) -> None:
    run.finish(verdict={"kind": "stopped", "reason": "stopped by SIGTERM", "exit_status": 1})

    browser.open(write_dashboard(run.directory).as_uri())

    assert browser.texts("#verdict") == ["Stopped by SIGTERM"]


@pytest.mark.parametrize("warnings", [[], ["recall is 0 for class 3"]])
def test_a_trained_model_is_green_only_without_warnings(
    run: RunFiles, browser: Browser, warnings: list[str]
) -> None:
    notices = [{"code": "any", "text": text} for text in warnings]
    run.finish(verdict={"kind": "trained", "reason": "", "exit_status": 0}, notices=notices)

    browser.open(write_dashboard(run.directory).as_uri())

    assert bool(browser.texts("#verdict.good")) == (not warnings)


def test_shows_the_saving_and_the_warnings_as_text(run: RunFiles, browser: Browser) -> None:
    facts = {"parameters": 1375, "notices": [{"code": "any", "text": HOSTILE}]}
    (run.directory / "run.json").write_text(json.dumps(facts))
    joins = ByteCount(3)
    for device in range(3):
        joins.add_measured(Layer.TCP, (device,), up=100, down=9800, purpose=Purpose.SETUP)
    unrecorded = to_json_values(joins.accounts())
    (run.directory / "traffic.json").write_text(json.dumps({"unrecorded": unrecorded}))
    run.finish(notices=[{"code": "loss", "text": "the loss rose"}])

    browser.open(write_dashboard(run.directory).as_uri())

    warnings = browser.texts("#warnings li")
    # A device's 3 rounds have 3 × 1,100 B of payload, compared with 3 × 2 × 4 × 1,375 B in float32.
    # With the setup, the saving is (33,000 + 9,900) / (3,300 + 9,900).
    assert browser.texts("#savings dd") == ["10.0×", "10% of float32", "3.3×", "30.8% of float32"]
    assert browser.texts("#setup-key") == ["setup 9.9 kB (tcp)"]
    assert warnings[0].startswith("</script><img")
    assert warnings[-1] == "The loss rose."
    assert browser.run("document.querySelectorAll('img, b').length") == 0


@pytest.mark.long
def test_a_live_server_shows_rounds_setup_and_warnings(tmp_path: Path, browser: Browser) -> None:
    prepared = small("rounds=1000000", "step.learning_rate=1e-9", aggregator={"kind": "mean"})
    with loopback_server(prepared, tmp_path, dashboard="127.0.0.1:0") as server:
        wait_until(lambda: server.count("dashboard") > 0, "the dashboard")
        (url,) = [event.url for event in server.events if isinstance(event, DashboardServed)]
        browser.open(url)
        assert "the mean ignores f" in browser.texts("#warnings li")[0]

        with server.devices(*[[device] for device in range(5)]):
            browser.wait("!find('coding').hidden && !find('setup-key').hidden")
            first = browser.run("find('coding-title').textContent")
            browser.wait(f"find('coding-title').textContent !== '{first}'")
            title, marked = browser.run(f"[find('coding-title').textContent, {MARKED_COLUMNS}]")
            server.stop()

    round = int(title.split()[-1].replace(",", "")) - 1  # the title counts from 1
    tasks, _ = draw_tasks(prepared.method, prepared.experiment.seed, round=round)
    assert marked == {str(i): sorted([task, (task + 1) % 5]) for i, task in enumerate(tasks)}


@pytest.mark.long
def test_a_stalled_run_names_its_device_instead_of_a_remaining_time(
    tmp_path: Path, browser: Browser
) -> None:
    devices = {"count": 5, "tolerate": 2}
    prepared = small("rounds=1000000", "step.learning_rate=1e-9", devices=devices, attack=None)
    is_waiting = "find('state').textContent === '○ Waiting for device 2'"
    with (
        loopback_server(prepared, tmp_path, dashboard="127.0.0.1:0") as server,
        server.devices([0, 1, 3, 4]),
    ):
        wait_until(lambda: server.count("dashboard") > 0, "the dashboard")
        (url,) = [event.url for event in server.events if isinstance(event, DashboardServed)]
        browser.open(url)

        for _ in range(2):  # before the start, and after a disconnect
            browser.wait(is_waiting)
            assert not re.search("left|rounds/s", " ".join(browser.texts("#closed, #totals")))
            with server.devices([2]):
                browser.wait("find('closed').textContent.endsWith('left')")
                assert browser.texts("#state") == ["● Training"]
        server.stop()
