"""Drives a headless Chromium over its DevTools protocol, on two pipes and without packages."""

import base64
import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from os import close, fdopen, pipe
from pathlib import Path
from typing import Any, BinaryIO

import pytest

from support.cluster import PATIENCE_S

__all__ = ["Browser", "needs_chromium", "open_browser"]

_PROGRAM = shutil.which("chromium") or shutil.which("google-chrome")
_MARGIN = 14  # the pixels above and below a screenshot

needs_chromium = pytest.mark.skipif(_PROGRAM is None, reason="needs chromium: apt install chromium")


class Browser:
    """One page in a browser.

    Args:
        commands: Where Chromium reads.
        answers: Where it writes.
    """

    def __init__(self, commands: BinaryIO, answers: BinaryIO) -> None:
        self._commands = commands
        self._answers = answers
        self._sent = 0
        self._session: dict[str, str] = {}
        self.errors: list[str] = []  # exceptions that no script caught, and broken policies
        target = self.command("Target.createTarget", url="about:blank")["targetId"]
        attached = self.command("Target.attachToTarget", targetId=target, flatten=True)
        self._session = {"sessionId": attached["sessionId"]}
        for domain in ("Page", "Runtime", "Log"):
            self.command(f"{domain}.enable")

    def command(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Send a command of the DevTools protocol; returns its result."""
        self._sent += 1
        message = {"id": self._sent, "method": method, "params": parameters} | self._session
        self._commands.write(json.dumps(message).encode() + b"\0")
        self._commands.flush()
        while (answer := self._receive()).get("id") != self._sent:
            self._note(answer)
        assert "error" not in answer, (method, answer["error"])
        result: dict[str, Any] = answer["result"]
        return result

    def run(self, script: str) -> Any:
        """The value of a JavaScript expression."""
        answer = self.command(
            "Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True
        )
        assert "exceptionDetails" not in answer, (script, answer["exceptionDetails"])
        return answer["result"].get("value")

    def wait(self, script: str) -> None:
        """Wait until an expression, or what it promises, is true."""
        end = time.monotonic() + PATIENCE_S
        while not self.run(f"Promise.resolve({script}).then(Boolean)"):
            assert time.monotonic() < end, f"never true: {script}; {self.errors}"
            time.sleep(0.02)

    def open(self, url: str) -> None:
        """Load a page and wait until it shows something."""
        self.command("Page.navigate", url=url)
        self.wait("document.querySelector('h1')?.offsetHeight > 0")

    def texts(self, selector: str) -> list[str]:
        """The text of all these elements, as it is shown."""
        found: list[str] = self.run(
            f"[...document.querySelectorAll({json.dumps(selector)})].map((each) => each.innerText)"
        )
        return found

    def emulate(self, width: int, color_scheme: str = "light", pixel_ratio: int = 1) -> None:
        """Set the width of the window in pixels, and the "light" or "dark" mode."""
        size = {
            "width": width,
            "height": 900,
            "deviceScaleFactor": pixel_ratio,
            "mobile": width < 500,
        }
        self.command("Emulation.setDeviceMetricsOverride", **size)
        self.command("Emulation.setScrollbarsHidden", hidden=True)
        features = [{"name": "prefers-color-scheme", "value": color_scheme}]
        self.command("Emulation.setEmulatedMedia", features=features)

    def wait_for_drawing(self) -> None:
        """Wait until the page has drawn the changes that it has scheduled."""
        self.run("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")

    def screenshot(self, first: str, last: str) -> bytes:
        """A PNG of the page, from the first to the last of the elements with these selectors."""
        self.wait_for_drawing()
        top = self.run(f"document.querySelector({json.dumps(first)}).offsetTop")
        bottom = self.run(
            f"document.querySelector({json.dumps(last)}).getBoundingClientRect().bottom + scrollY"
        )
        top = max(top - _MARGIN, 0)
        area = {"x": 0, "y": top, "width": self.run("innerWidth"), "height": bottom + _MARGIN - top}
        answer = self.command(
            "Page.captureScreenshot", clip=area | {"scale": 1}, captureBeyondViewport=True
        )
        return base64.b64decode(answer["data"])

    def press(self, key: str) -> None:
        """Press a key."""
        text = {"text": "\r"} if key == "Enter" else {"text": " "} if key == " " else {}
        code = {"Tab": 9, "Enter": 13, " ": 32}[key]
        for kind in ("keyDown", "keyUp"):
            self.command(
                "Input.dispatchKeyEvent", type=kind, key=key, windowsVirtualKeyCode=code, **text
            )

    def _receive(self) -> dict[str, Any]:
        message = bytearray()
        while (byte := self._answers.read(1)) != b"\0":
            assert byte, "the browser has ended"
            message += byte
        answer: dict[str, Any] = json.loads(message)
        return answer

    def _note(self, event: dict[str, Any]) -> None:
        details = event.get("params", {})
        if event["method"] == "Runtime.exceptionThrown":
            self.errors.append(str(details["exceptionDetails"]))
        elif event["method"] == "Log.entryAdded" and details["entry"]["source"] == "security":
            self.errors.append(details["entry"]["text"])


@contextmanager
def open_browser(profile: Path) -> Iterator[Browser]:
    """Start a browser whose files are in this directory."""
    assert _PROGRAM is not None
    (reads, commands) = pipe()
    (answers, writes) = pipe()
    options = [
        *("--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"),
        *("--remote-debugging-pipe", f"--user-data-dir={profile}", "--no-first-run"),
    ]
    # Chromium reads commands from descriptor 3 and writes answers to descriptor 4.
    shell = f'exec "$@" 3<&{reads} 4>&{writes}'
    with subprocess.Popen(
        ["bash", "-c", shell, "browser", _PROGRAM, *options],
        pass_fds=(reads, writes),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as process:
        close(reads)
        close(writes)
        with fdopen(commands, "wb") as to_browser, fdopen(answers, "rb") as from_browser:
            try:
                yield Browser(to_browser, from_browser)
            finally:
                process.terminate()
