"""The progress bar of `Client.load`."""

import sys
import time

_WIDTH = 30
_REDRAW_INTERVAL_SECONDS = 0.1


def is_interactive() -> bool:
    """Returns whether stderr is a terminal or a notebook."""
    return "ipykernel" in sys.modules or (sys.stderr is not None and sys.stderr.isatty())


class ProgressBar:
    """One line on stderr, which is redrawn in place."""

    def __init__(self) -> None:
        self._started = time.monotonic()
        self._next_draw = 0.0
        self._line = ""

    def __call__(self, done: int, total: int) -> None:
        now = time.monotonic()
        fraction = min(done / total, 1.0) if total else 1.0
        rate = done / max(now - self._started, 1e-3)
        bar = "#" * int(fraction * _WIDTH)
        amounts = f"{_size(done)} of {_size(total)}, {_size(rate)}/s"
        self._line = f"\rloading [{bar:<{_WIDTH}}] {fraction:4.0%} {amounts:<34}"
        if now >= self._next_draw:
            self._next_draw = now + _REDRAW_INTERVAL_SECONDS
            print(self._line, end="", file=sys.stderr, flush=True)

    def finish(self) -> None:
        """Draws the final state and ends the line."""
        if self._line:
            print(self._line, file=sys.stderr, flush=True)


def _size(count: float) -> str:
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 1000:
            return f"{count:.3g} {unit}"
        count /= 1024
    return f"{count:.3g} TiB"
