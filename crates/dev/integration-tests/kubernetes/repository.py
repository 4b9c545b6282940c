"""Locates the chart, and extracts the commands of the Kubernetes guide."""

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parents[4]
CHART = ROOT / "deploy/helm/arustio"
GUIDE_PAGES = [ROOT / "docs/guides/kubernetes-volumes.md", ROOT / "docs/operations/kubernetes.md"]


def guide_sections(language="sh"):
    """Returns the code blocks in `language` of each section of the guide that has any, by heading.

    Only the `sh` blocks can run without changes.
    """
    sections, heading = {}, None
    pattern = r"^#+ (?P<heading>[^\n]+)|^ *```(?P<language>\w*)\n(?P<code>.*?)^ *```"
    text = "".join(page.read_text() for page in GUIDE_PAGES)
    for match in re.finditer(pattern, text, re.S | re.M):
        heading = match["heading"] or heading
        if match["language"] == language:
            sections.setdefault(heading, []).append(textwrap.dedent(match["code"]))
    return sections
