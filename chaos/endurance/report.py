"""The report of an endurance run: one HTML page with a plot of each quantity, and the same data as JSON."""

from __future__ import annotations

import json
import time
import traceback
from dataclasses import asdict, dataclass, field
from html import escape
from pathlib import Path

from chaos.endurance.growth import TimeSeries, compare_thirds
from chaos.endurance.profile import EnduranceProfile

WIDTH, HEIGHT = 520, 120
STYLE = """
body { font: 14px sans-serif } figure { display: inline-block; margin: 8px } pre { white-space: pre-wrap }
text { font-size: 10px } polyline { fill: none; stroke: #05a } line { stroke: #c33; opacity: .5 }
rect { fill: #f2f2f2; stroke: #bbb }
"""


@dataclass(slots=True)
class EnduranceReport:
    """Times count from `began`, when the store was full. A run passes by ending without problems."""

    seed: int
    profile: EnduranceProfile
    began: float = field(default_factory=time.monotonic)
    has_ended: bool = False
    is_repairing: bool = False  # The damage of a fault is being scrubbed for and rebuilt.
    problems: list[str] = field(default_factory=list[str])
    events: list[tuple[float, str]] = field(default_factory=list[tuple[float, str]])
    series: dict[str, TimeSeries] = field(default_factory=dict[str, TimeSeries])
    totals: dict[str, float] = field(default_factory=dict[str, float])

    @property
    def elapsed(self) -> float:
        return time.monotonic() - self.began

    def log(self, text: str) -> None:
        print(f"{time.strftime('%T')} {self.elapsed:5.0f} s  {text}", flush=True)

    def mark(self, event: str) -> None:
        """Record a fault or an operator's action."""
        self.events.append((self.elapsed, event))
        self.log(event)

    def fail(self, problem: str) -> None:
        """Record a violation after which the run can continue."""
        self.problems.append(problem)
        self.log(f"VIOLATION: {problem}")

    def record(self, name: str, value: float) -> None:
        self.series.setdefault(name, []).append((self.elapsed, value))

    @property
    def directory(self) -> Path:
        return Path("build", "endurance", str(self.seed))

    def write(self) -> None:
        directory = self.directory
        directory.mkdir(parents=True, exist_ok=True)
        result = "failed" if self.problems else "passed" if self.has_ended else "has not ended"
        (directory / "report.json").write_text(json.dumps(asdict(self)))
        title = f"Endurance run {self.seed} {result}"
        figures = ", ".join(
            f"{name} {value:.4g}" for name, value in (asdict(self.profile) | self.totals).items()
        )
        parts = [
            f"<!doctype html><meta charset=utf-8><title>{title}</title><style>{STYLE}</style>",
            f"<h1>{title}</h1><p>{figures}</p>",
            *(f"<pre>{escape(problem)}</pre>" for problem in self.problems),
            "<ol>",
            *(f"<li>{at / 60:.1f} min: {escape(event)}</li>" for at, event in self.events),
            "</ol>",
            *map(self._plot, sorted(self.series)),
        ]
        (directory / "report.html").write_text("\n".join(parts), encoding="utf-8")

    def _plot(self, name: str) -> str:
        series, seconds = self.series[name], self.profile.seconds
        top, x_scale = max(value for _, value in series) or 1, WIDTH / max(seconds, series[-1][0])
        points = " ".join(f"{at * x_scale:.1f},{HEIGHT * (1 - value / top):.1f}" for at, value in series)
        third = seconds / 3 * x_scale
        shapes = [f'<rect x="{n * third:.1f}" width="{third:.1f}" height="{HEIGHT}"/>' for n in range(3)]
        shapes += (
            f'<text x="{n * third - 12:.1f}" y="{HEIGHT + 14}">{n * seconds / 180:.3g} min</text>'
            for n in range(4)
        )
        shapes += (
            f'<g transform="translate({at * x_scale:.1f})"><title>{escape(event)}</title>'
            f'<line y2="{HEIGHT}"/><text x="-4" y="-4">{number}</text></g>'
            for number, (at, event) in enumerate(self.events, start=1)
        )
        shapes.append(f'<text x="-38" y="8">{top:.4g}</text><text x="-38" y="{HEIGHT}">0</text>')
        if result := compare_thirds(name, series, seconds):
            name += f" ({result.middle:.4g}, then {result.last:.4g}; limit {result.limit:.4g})"
        return (
            f'<figure><figcaption>{escape(name)}</figcaption><svg width="{WIDTH + 70}" '
            f'viewBox="-40 -16 {WIDTH + 70} {HEIGHT + 36}">{"".join(shapes)}'
            f'<polyline points="{points}"/></svg></figure>'
        )


def describe_failure(error: BaseException) -> list[str]:
    if isinstance(error, BaseExceptionGroup):
        return [text for member in error.exceptions for text in describe_failure(member)]
    if isinstance(error, KeyboardInterrupt):
        return ["The run was interrupted."]
    return [(isinstance(error, AssertionError) and str(error)) or "".join(traceback.format_exception(error))]
