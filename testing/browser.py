"""Real Chromium for tests, driven through the pipe of its DevTools protocol."""

import base64
import contextlib
import json
import os
import select
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

WAIT_S: Final = 60.0
KEYS: Final = {"Enter": ("\r", 13), "Escape": ("", 27), "Tab": ("", 9), " ": (" ", 32)}
ARROWS: Final = {"ArrowLeft": 37, "ArrowUp": 38, "ArrowRight": 39, "ArrowDown": 40, "End": 35, "Home": 36}
CHROMIUM: Final = shutil.which("chromium")


class Navigated(AssertionError):
    """The page was replaced while it ran a command."""


class Browser:
    """One process of Chromium without a window. Commands wait for their results."""

    def __init__(self, directory: Path) -> None:
        """`directory` gets the profile."""
        assert CHROMIUM, "install Debian's package chromium"
        read_here, write_there = os.pipe()
        read_there, write_here = os.pipe()
        options = ["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--hide-scrollbars"]
        options += ["--no-first-run", "--disable-background-networking", f"--user-data-dir={directory}"]
        # Chromium reads commands from descriptor 3 and writes to 4.
        script = f'exec "$@" 3<&{read_there} 4>&{write_there}'
        with (directory.parent / "chromium.log").open("wb") as log:
            self._process = subprocess.Popen(
                ["bash", "-c", script, "bash", CHROMIUM, "--remote-debugging-pipe", *options, "about:blank"],
                pass_fds=(read_there, write_there),
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        os.close(read_there)
        os.close(write_there)
        self._read, self._write = read_here, write_here
        self._received = b""
        self._last_id = 0
        self.events: list[dict[str, Any]] = []

    @property
    def pid(self) -> int:
        """The first process; the others are its descendants."""
        return self._process.pid

    def call(self, method: str, session: str = "", **parameters: Any) -> dict[str, Any]:
        self._last_id += 1
        number = self._last_id
        command = {"id": number, "method": method, "params": parameters} | ({"sessionId": session} if session else {})
        os.write(self._write, json.dumps(command).encode() + b"\0")
        give_up_at = time.monotonic() + WAIT_S
        while True:
            message = self._receive(give_up_at, method)
            if message.get("id") == number:
                if "navigated" in message.get("error", {}).get("message", ""):
                    raise Navigated(method)
                assert "error" not in message, f"{method}: {message['error']}"
                result: dict[str, Any] = message["result"]
                return result
            self.events.append(message)

    def _receive(self, give_up_at: float, what: str) -> dict[str, Any]:
        while b"\0" not in self._received:
            (poll := select.poll()).register(self._read, select.POLLIN)  # `select` takes no descriptor above 1023
            ready = poll.poll(max(0.0, give_up_at - time.monotonic()) * 1000)
            assert ready, f"Chromium does not answer: {what}"
            data = os.read(self._read, 1 << 20)
            assert data, "Chromium has ended"
            self._received += data
        message, _, self._received = self._received.partition(b"\0")
        decoded: dict[str, Any] = json.loads(message)
        return decoded

    def open(self, url: str, width: int = 1360, height: int = 820) -> Page:
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        page = Page(self, self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"])
        for domain in ("Page", "Runtime", "Log", "Network"):
            page.call(f"{domain}.enable")
        page.resize(width, height)
        page.go(url)
        page.origin = page.evaluate("location.origin")
        return page

    def close(self) -> None:
        os.close(self._write)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(5)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, 9)
        self._process.wait(10)
        os.close(self._read)


class Page:
    """One page of the browser."""

    def __init__(self, browser: Browser, session: str) -> None:
        self.origin = ""
        """The address of the server that the page has shown first."""
        self._browser = browser
        self._session = session

    def call(self, method: str, **parameters: Any) -> dict[str, Any]:
        return self._browser.call(method, self._session, **parameters)

    def go(self, url: str) -> None:
        self.call("Page.navigate", url=url)
        self.wait_for("document.readyState === 'complete' && location.href !== 'about:blank'")

    def show(self, path: str) -> None:
        """Load another page of the same server."""
        self.go(self.origin + path)

    def evaluate(self, expression: str) -> Any:
        """Return the value of an expression; a promise is awaited."""
        result = self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in result, f"{expression}: {result['exceptionDetails']}"
        return result["result"].get("value")

    def wait_for(self, condition: str) -> None:
        """Return once an expression is true, also if the page is replaced meanwhile."""
        give_up_at = time.monotonic() + WAIT_S
        while time.monotonic() < give_up_at:
            with contextlib.suppress(Navigated):
                if self.evaluate(f"Boolean({condition})"):
                    return
            select.select([], [], [], 0.05)
        shown = self.evaluate("document.body.innerText")
        raise AssertionError(f"not within {WAIT_S} s: {condition}\n{shown}\n{self.errors()}")

    def text(self, selector: str = "body") -> str:
        return str(self.evaluate(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''"))

    def wait_for_text(self, text: str, selector: str = "body") -> None:
        self.wait_for(f"document.querySelector({json.dumps(selector)})?.innerText.includes({json.dumps(text)})")

    def click(self, selector: str, text: str = "") -> None:
        """Click on the first visible element that matches and contains `text`, once it exists."""
        found = f"[...document.querySelectorAll({json.dumps(selector)})].find("
        found += f"(one) => one.innerText.includes({json.dumps(text)}) && one.checkVisibility())"
        self.wait_for(found)
        script = f"(() => {{ const one = {found}; one.scrollIntoView({{block: 'nearest'}}); "
        script += "const box = one.getBoundingClientRect(); return [box.x + box.width / 2, box.y + box.height / 2] })()"
        x, y = self.evaluate(script)
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def type(self, text: str) -> None:
        """Enter text into the focused element."""
        self.call("Input.insertText", text=text)

    def press(self, key: str) -> None:
        """Press a key: a name of `KEYS` or `ARROWS`, or a character."""
        text, code = KEYS.get(key) or ("" if key in ARROWS else key, ARROWS.get(key, ord(key[0])))
        common = {"key": key, "windowsVirtualKeyCode": code}
        self.call("Input.dispatchKeyEvent", type="keyDown", text=text, **common)
        self.call("Input.dispatchKeyEvent", type="keyUp", **common)

    def resize(self, width: int, height: int) -> None:
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def use_colours(self, scheme: str) -> None:
        """Prefer "light" or "dark" colours, as the settings of the operating system do."""
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def screenshot(self, path: Path) -> None:
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot", format="png")["data"]))

    def errors(self) -> list[str]:
        """Return exceptions, violations of the security policy and failed requests since the last call."""
        self.evaluate("0")
        found = []
        for event in self._browser.events:
            parameters = event.get("params", {})
            if event.get("sessionId") != self._session:
                continue
            if event["method"] == "Runtime.exceptionThrown":
                found.append(str(parameters["exceptionDetails"]))
            elif event["method"] == "Log.entryAdded" and parameters["entry"]["level"] == "error":
                found.append(f"{parameters['entry']['text']} {parameters['entry'].get('url', '')}")
        self._browser.events.clear()
        return found

    def received_bytes(self) -> int:
        """Return the bytes of all responses since the last call of `errors`."""
        finished = [event for event in self._browser.events if event["method"] == "Network.loadingFinished"]
        return sum(int(event["params"]["encodedDataLength"]) for event in finished)


@contextlib.contextmanager
def running_browser(directory: Path) -> Iterator[Browser]:
    browser = Browser(directory / "profile")
    try:
        yield browser
    finally:
        browser.close()
