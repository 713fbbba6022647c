#!/usr/bin/env python3
"""Checks the documentation of `outrigger` as its users see it.

Run it after `cargo doc --workspace --no-deps`, as `rendered_docs.py [DOC_DIRECTORY]`. It finds what
rustdoc does not warn about: dead links and anchors, types in public signatures that the facade
does not export, and examples that import one of the crates below the facade.
"""

import functools
import os
import re
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parent.parent
GUIDE = ROOT / "docs/embedding"
LIBRARY = ["wal", "net", "replica", "archive", "node"]

# Without the pages of dependencies, their types have no links either. These share a name with ours.
FOREIGN_TYPES = {"Receiver"}
# For the same reason, the documentation that `NodeArgs` inherits from clap's traits has no links.
FOREIGN_LINKS = {"ArgGroup", "ArgMatches", "Command", "FromArgMatches"}

SIGNATURES = [
    r'<h4 class="code-header">(.*?)</h4>',
    r'<span id="[^"]*field\.[^"]*".*?<code>(.*?)</code>',
    r'<section id="variant\..*?<h3 class="code-header">\w+(.*?)</h3>',
    r'<pre class="rust item-decl"><code>pub (?:async )?(?:fn|type|const|trait) (.*?)</pre>',
]


def without_tags(html):
    return re.sub(r"<[^>]*>", "", html)


def own_part(html):
    """Drops the sidebar, and the implementations that other crates provide for every type."""
    main = html.partition("<main>")[2]
    return re.split(r'<h2 id="(?:synthetic|blanket)-implementations"', main)[0]


@functools.cache
def anchors(page):
    text = page.read_text()
    if redirect := re.search(r'content="0;URL=([^"]*)"', text):
        return anchors(page.parent / redirect[1])
    if page.suffix == ".html":
        return {unquote(anchor) for anchor in re.findall(r' id="([^"]*)"', text)}

    headings = re.findall(r"^#+ (.*)", text, re.M)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def dead_links(page, links):
    for link in links:
        url = urlsplit(link)
        if url.scheme in ("http", "https"):
            continue

        target = (page.parent / url.path).resolve() if url.path else page
        if not target.exists():
            yield f"the link to {link} is dead"
        elif url.fragment and unquote(url.fragment) not in anchors(target):
            yield f"the anchor of {link} does not exist"


def library_types():
    names = set()
    for crate in LIBRARY:
        for source in (ROOT / "crates" / crate / "src").rglob("*.rs"):
            names.update(re.findall(r"\bpub (?:struct|enum|trait|type) (\w+)", source.read_text()))
    return names - FOREIGN_TYPES


def unnameable_types(html, unexported):
    # A conversion from an internal error is no obstacle, because users never need to call it.
    html = re.sub(r'<section id="method\.from(-\d+)?".*?</section>', "", html, flags=re.S)

    for pattern in SIGNATURES:
        for signature in re.findall(pattern, html, re.S):
            # Rustdoc links such a type to its own crate, or not at all if it has no page there.
            yield from re.findall(r'href="[^"]*/outrigger_\w+/[^>]*>(\w+)', signature)
            unlinked = without_tags(re.sub(r"<a .*?</a>", " ", signature))
            yield from unexported.intersection(re.findall(r"\w+", unlinked))


def rendered_faults(page, unexported):
    html = own_part(page.read_text())

    # The links to source code have line ranges, which are not anchors.
    yield from dead_links(page, re.findall(r'<a (?!class="src)[^>]*?href="([^"]*)"', html))

    for name in unnameable_types(html, unexported):
        yield f"{name} is in a signature, but the facade does not export it"

    for example in re.findall(r"rust-example-rendered.*?</pre>", html, re.S):
        for crate in re.findall(r"outrigger_\w+(?=::)", without_tags(example)):
            yield f"an example imports {crate}"

    for name in re.findall(r"\[<code>([^<]*)</code>\]", html):
        if page.name != "struct.NodeArgs.html" or name.partition("::")[0] not in FOREIGN_LINKS:
            yield f"the link to {name} is not resolved"


def markdown_faults(page):
    """Checks the links from and to the guide, as they work in the repository."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.S | re.M)
    inline = re.findall(r"\]\((\S+?)\)", text)
    if page.parent != GUIDE:
        yield from dead_links(page, [link for link in inline if "embedding/" in link])
        return

    definitions = dict(re.findall(r"^\[(.+)\]: (\S+)$", text, re.M))
    yield from dead_links(page, [*inline, *definitions.values()])

    for label in re.findall(r"(?<!#)\[([^\[\]]+)\](?![(\[])", text):
        if label not in definitions:
            yield f"the link [{label}] has no definition"


def main():
    target = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
    facade = (Path(sys.argv[1]) if len(sys.argv) > 1 else target / "doc") / "outrigger"
    if not (facade / "guide/index.html").exists():
        sys.exit(f"{facade} has no guide; run `cargo doc` first")

    pages = list(facade.rglob("*.html"))
    unexported = library_types() - {page.stem.partition(".")[2] for page in pages}

    faults = set()
    for page in pages:
        faults.update(f"{page}: {fault}" for fault in rendered_faults(page, unexported))
    for pattern in ["*.md", "docs/**/*.md", "examples/*/*.md"]:
        for page in ROOT.glob(pattern):
            faults.update(f"{page}: {fault}" for fault in markdown_faults(page))

    if faults:
        sys.exit("\n".join(sorted(faults)))
    print(f"ok: {len(pages)} pages")


if __name__ == "__main__":
    main()
