#!/usr/bin/env python3
"""Checks the documentation of the published crates as their users see it.

Run it after `cargo doc --workspace --no-deps`, as `rendered_docs.py [DOC_DIRECTORY]`. It finds what
rustdoc does not warn about: dead links and anchors, links to hidden items, hidden types in
promised signatures, and promised items in a module that is exempt from `missing_docs`. The facade
must also stand by itself: it exports the types in its signatures, and its examples import none of
the crates below it.
"""

import functools
import os
import re
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parent.parent
GUIDE = ROOT / "docs/embedding"
LIBRARY = ["wal", "net", "replica", "archive", "node", "sqlite"]
CRATES = [*LIBRARY, "cluster", "kv", "sim"]

# Without the pages of dependencies, their types have no links either. These share a name with ours.
FOREIGN_TYPES = {"Receiver"}
RUSQLITE_TYPES = {"Connection"}
# For the same reason, the documentation that these pages inherit from clap's traits has no links.
CLAP_PAGES = {"struct.NodeArgs.html", "struct.GroupCommand.html"}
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


def pages_in(directory):
    """Leaves out the redirections from the private paths of items."""
    return [page for page in directory.rglob("*.html") if "<main>" in page.read_text()]


def item_names(pages):
    return {page.stem.partition(".")[2] for page in pages}


def defined_types(crates):
    names = set()
    for crate in crates:
        for source in (ROOT / "crates" / crate / "src").rglob("*.rs"):
            names.update(re.findall(r"\bpub (?:struct|enum|trait|type) (\w+)", source.read_text()))
    return names - FOREIGN_TYPES


def signatures(html):
    # A conversion from an internal error is no obstacle, because users never need to call it.
    html = re.sub(r'<section id="method\.from(-\d+)?".*?</section>', "", html, flags=re.S)
    return [found for pattern in SIGNATURES for found in re.findall(pattern, html, re.S)]


def undocumented(html):
    """Rustdoc gives a documented item a description, and follows a documented member with one."""
    if 'class="rust item-decl"' in html and "top-doc" not in html:
        yield "the item"

    own = html.partition('<h2 id="trait-implementations"')[0]
    for part in re.split(r'<(?:section|span) id="(?=(?:method|variant|structfield)\.)', own)[1:]:
        name = part.partition('"')[0]
        if 'class="docblock"' not in part and not name[-1].isdigit():
            yield name


def rendered_faults(page, unexported, elsewhere):
    html = own_part(page.read_text())

    # The links to source code have line ranges, which are not anchors.
    yield from dead_links(page, re.findall(r'<a (?!class="src)[^>]*?href="([^"]*)"', html))

    if page.parent.name.endswith("sqlite"):
        unexported = unexported - RUSQLITE_TYPES
    for signature in signatures(html):
        unlinked = without_tags(re.sub(r"<a .*?</a>", " ", signature))
        for name in unexported.intersection(re.findall(r"\w+\b(?!: )", unlinked)):
            yield f"{name} is in a signature, but is not exported"

    for name in re.findall(r"\[<code>([^<]*)</code>\]", html):
        ignored = FOREIGN_LINKS if page.name in CLAP_PAGES else set()
        if name.partition("::")[0] not in ignored | elsewhere:
            yield f"the link to {name} is not resolved"

    for name in undocumented(html):
        yield f"{name} has no documentation"


def facade_faults(page):
    html = own_part(page.read_text())

    for signature in signatures(html):
        for name in re.findall(r'href="[^"]*/outrigger_\w+/[^>]*>(\w+)', signature):
            yield f"{name} is in a signature, but the facade does not export it"

    for example in re.findall(r"rust-example-rendered.*?</pre>", html, re.S):
        for crate in re.findall(r"outrigger_\w+(?=::)", without_tags(example)):
            yield f"an example imports {crate}"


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
    docs = Path(sys.argv[1]) if len(sys.argv) > 1 else target / "doc"
    crates = [docs / f"outrigger_{crate}" for crate in CRATES]
    for needed in [docs / "outrigger/guide", *crates]:
        if not needed.exists():
            sys.exit(f"there is no {needed}; run `cargo doc --workspace --no-deps` first")

    facade = pages_in(docs / "outrigger")
    others = [page for crate in crates for page in pages_in(crate)]
    faults = set()

    unexported = defined_types(LIBRARY) - item_names(facade)
    for page in facade:
        found = [*rendered_faults(page, unexported, set()), *facade_faults(page)]
        faults.update(f"{page}: {fault}" for fault in found)

    unexported = defined_types(CRATES) - item_names(others)
    for crate in crates:
        # Rustdoc links to another crate only if that one happened to be documented first.
        elsewhere = item_names(page for page in others if crate not in page.parents)
        for page in pages_in(crate):
            found = rendered_faults(page, unexported, elsewhere)
            faults.update(f"{page}: {fault}" for fault in found)

    for pattern in ["*.md", "docs/**/*.md", "examples/*/*.md"]:
        for page in ROOT.glob(pattern):
            faults.update(f"{page}: {fault}" for fault in markdown_faults(page))

    if faults:
        sys.exit("\n".join(sorted(faults)))
    print(f"ok: {len(facade) + len(others)} pages")


if __name__ == "__main__":
    main()
