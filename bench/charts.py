"""SVG chart helpers for the benchmarks."""

from collections.abc import Iterable, Iterator, Sequence

WIDTH, HEIGHT, LEFT, TOP, BOTTOM = 1100, 300, 60, 40, 40


def render_svg(caption: str, elements: Iterable[str]) -> str:
    lines = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" '
            'font-family="sans-serif" '
            'font-size="11">'
        ),
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
        *elements,
        f'<text x="{LEFT}" y="{HEIGHT - 6}">{caption}</text>',
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


def render_y_axis(y_max: float) -> Iterator[str]:
    """Yield labeled gridlines at 0%, 50% and 100% of `y_max`."""
    for fraction in (0.0, 0.5, 1.0):
        height = y_position(y_max * fraction, y_max)
        yield f'<text x="{LEFT - 6}" y="{height + 4:.1f}" text-anchor="end">{y_max * fraction:.0f}</text>'
        yield f'<line x1="{LEFT}" y1="{height:.1f}" x2="{WIDTH - 10}" y2="{height:.1f}" stroke="#c8d3d8"/>'


def x_position(fraction: float) -> float:
    return LEFT + (WIDTH - LEFT - 10) * fraction


def y_position(value: float, y_max: float) -> float:
    return HEIGHT - BOTTOM - (HEIGHT - TOP - BOTTOM) * value / y_max


def render_polyline(values: Sequence[float], y_max: float, color: str) -> str:
    """Return an SVG polyline with each value centered in an equal-width bucket."""
    points = " ".join(
        f"{x_position((index + 0.5) / len(values)):.1f},{y_position(value, y_max):.1f}"
        for index, value in enumerate(values)
    )
    return f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="1.5"/>'
