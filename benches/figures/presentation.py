"""What the pictures and the tables have in common: colours, numbers, and summaries of rounds."""

from contextlib import contextmanager
from statistics import median

# These stay distinct for colour-blind readers (Okabe and Ito).
OURS = "#0072b2"
THEIRS = "#e69f00"
NEUTRAL = "#a0a7b0"

STYLE = {
    "font.family": "sans-serif",
    "font.sans-serif": ["DejaVu Sans", "Verdana", "Arial"],
    "font.size": 10,
    "axes.titlesize": 10,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.edgecolor": NEUTRAL,
    "axes.axisbelow": True,
    "grid.color": "#e8eaed",
    "legend.frameon": False,
    "figure.titleweight": "bold",
    "svg.fonttype": "none",
    # The same results then give the same file.
    "svg.hashsalt": "outrigger",
}


@contextmanager
def picture(path, result):
    """Yields an empty figure and saves it. It is opaque, so that dark pages can show it too."""
    # Imported here, because --check works without it.
    import matplotlib.figure

    with matplotlib.rc_context(STYLE):
        figure = matplotlib.figure.Figure(figsize=(8.6, 3.5), layout="constrained")
        figure.get_layout_engine().set(w_pad=0.12, h_pad=0.06)
        yield figure

        caption = "{rounds} rounds beside {beside}; {machine}".format(**result)
        figure.supxlabel(caption, fontsize=8, color="#57606a")
        figure.savefig(path, facecolor="white", metadata={"Date": None})


def bar(axes, place, rounds, label, **style):
    """Draws the median of the rounds as a bar, and each round as a dot."""
    bars = axes.barh(place, median(rounds), **style)
    axes.plot(rounds, [place] * len(rounds), ".", color="#24292f", markersize=3)
    axes.annotate(label, (max(rounds), place), (6, 0), textcoords="offset points", va="center",
                  fontsize=9)
    return bars


def number(value):
    """Rounds to three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"


def column(turns, name):
    return [turn[name] for turn in turns]


def ratios(ours, theirs):
    return [our / their for our, their in zip(ours, theirs)]


def spread(rounds):
    return f"{median(rounds):.2f} ({min(rounds):.2f} to {max(rounds):.2f})"


def latencies(turns):
    """Returns the medians of p50 and p99, and the longest wait of any turn, in milliseconds."""
    if "p50_us" not in turns[0]:
        return ["", "", ""]
    p50 = median(column(turns, "p50_us"))
    p99 = median(column(turns, "p99_us"))
    return [number(micros / 1000) for micros in (p50, p99, max(column(turns, "longest_us")))]


def rate_and_tail(turns, rate):
    _, p99, longest = latencies(turns)
    return f"{number(median(column(turns, rate)))} per s; p99 {p99} ms, longest {longest} ms"


def table(head, rows):
    lines = ["| " + " | ".join(map(str, row)) + " |" for row in [head, *rows]]
    lines.insert(1, "|---" * len(head) + "|")
    return "\n".join(lines)
