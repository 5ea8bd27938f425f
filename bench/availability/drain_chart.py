"""SVG chart for the drain benchmark: request rate and failures over time, with the phases as shaded bands."""

from collections import Counter
from collections.abc import Iterator, Sequence
from html import escape

from bench.charts import BOTTOM, HEIGHT, TOP, render_polyline, render_svg, render_y_axis, x_position
from testkit.drain_rig import Phase
from testkit.traffic import Sample

BUCKET_SECONDS = 0.5


def draw_drain_chart(phases: Sequence[Phase], samples: Sequence[Sample], served_by: str) -> str:
    start, end = phases[0].begun, phases[-1].ended
    served = Counter(int((sample.at - start) / BUCKET_SECONDS) for sample in samples if not sample.failed)
    failed = Counter(int((sample.at - start) / BUCKET_SECONDS) for sample in samples if sample.failed)
    buckets = range(int((end - start) / BUCKET_SECONDS))
    max_rate = max([*(served[bucket] for bucket in buckets), 1]) / BUCKET_SECONDS
    summary = f"{sum(failed.values())} of {len(samples)} in {end - start:.0f} s"
    caption = f"{served_by}: requests a second served (line), failed (red bars): {summary}"
    line = render_polyline([served[bucket] / BUCKET_SECONDS for bucket in buckets], max_rate, "#1f6f8b")
    return render_svg(
        caption,
        [
            *_phase_bands(phases, start, end),
            *render_y_axis(max_rate),
            line,
            *_failure_bars(failed, start, end),
        ],
    )


def _time_to_x(timestamp: float, start: float, end: float) -> float:
    return x_position((timestamp - start) / (end - start))


def _phase_bands(phases: Sequence[Phase], start: float, end: float) -> Iterator[str]:
    for number, phase in enumerate(phases):
        left, right = _time_to_x(phase.begun, start, end), _time_to_x(phase.ended, start, end)
        shade = "#f1f5f7" if number % 2 else "#e3ebef"
        yield (
            f'<rect x="{left:.1f}" y="{TOP - 8}" width="{right - left:.1f}" '
            f'height="{HEIGHT - TOP - BOTTOM + 8}" fill="{shade}"/>'
        )
        labels = phase.name.split(", ")
        for row, label in enumerate(labels):
            yield f'<text x="{left + 3:.1f}" y="{12 + 12 * row}">{escape(label)}</text>'


def _failure_bars(failed: Counter[int], start: float, end: float) -> Iterator[str]:
    for bucket, count in sorted(failed.items()):
        left = _time_to_x(start + bucket * BUCKET_SECONDS, start, end)
        height = min(HEIGHT - TOP - BOTTOM, 6 + 3 * count)
        yield (
            f'<rect x="{left:.1f}" y="{HEIGHT - BOTTOM - height:.1f}" width="3" height="{height}" '
            'fill="#c0392b"/>'
        )
