"""Locates the chart, and extracts the commands of the Kubernetes guide."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "deploy/helm/arustio"
GUIDE_PAGES = sorted(ROOT.glob("docs/kubernetes*.md"))


def guide_sections():
    """Returns the `sh` blocks of each section of the guide that has any, by heading."""
    sections, heading = {}, None
    pattern = r"^#+ (?P<heading>[^\n]+)|^```(?P<language>\w*)\n(?P<code>.*?)^```"
    text = "".join(page.read_text() for page in GUIDE_PAGES)
    for match in re.finditer(pattern, text, re.S | re.M):
        heading = match["heading"] or heading
        if match["language"] == "sh":
            sections.setdefault(heading, []).append(match["code"])
    return sections
