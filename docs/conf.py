"""Configuration of Sphinx for `make site`."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent / "_site"))
sys.path.append(str(Path(__file__).parents[1]))  # for `tools`, which is not installed

import curves
import docstrings
import equations
import executed
import links
import outputs
import papers
import pretrained
import proofs
import reference
import tables

import elastic_jax

# for the commands that pages run
os.environ["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
# for notebooks: a kernel that does not warn about its connection to this machine
os.environ["JUPYTER_PATH"] = str(Path(__file__).parent / "_site/jupyter")

project = "elastic_jax"
author = "the developers of elastic_jax"
version = release = elastic_jax.__version__
extensions = [
    "myst_nb",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
    "sphinx_copybutton",
    "sphinx_design",
]
exclude_patterns = ["_site", "_build", "**.ipynb_checkpoints"]
myst_enable_extensions = ["dollarmath", "amsmath", "colon_fence"]
myst_heading_anchors = 4
nb_execution_mode = "cache"
nb_execution_cache_path = str(executed.folder())
nb_execution_raise_on_error = True
nb_execution_timeout = 300
nb_execution_excludepatterns = [] if pretrained.is_available() else [f"{pretrained.NOTEBOOK}*"]
nb_merge_streams = True
suppress_warnings = ["mystnb.unknown_mime_type"]

smartquotes = False  # docstrings quote code, which readers copy

html_theme = "sphinx_book_theme"
html_title = "elastic_jax"
html_theme_options = {
    "show_navbar_depth": 1,
    "show_toc_level": 2,
    "navbar_persistent": [],  # would be a second search box, above that of the sidebar
}
html_static_path = ["_site/static"]
html_css_files = ["site.css"]
html_js_files = ["filter.js"]

add_module_names = False
autodoc_member_order = "bysource"
autodoc_typehints = "none"
maximum_signature_line_length = 100
napoleon_numpy_docstring = False
napoleon_use_rtype = False

ONLY_ON_SITE = {
    "<!-- site: reference loop -->": "```{literalinclude} ../elastic_jax/run/_reference.py\n:start-at: def run(\n```",
    "<!-- site: proof page -->": (
        '<iframe src="_static/proofs.html" title="proof page" '
        'style="width: 100%; height: 34rem; border: 1px solid #ccc"></iframe>\n\n'
        '<a href="_static/proofs.html">Open the page alone</a>. `make site` checks all statements for it, in fewer '
        "settings and without planted bugs, or shows the result of `make test-proofs` if the code has not changed."
    ),
}
"""{comment in a page: what the site shows in its place}, for markup that a code host cannot show."""


def _convert(app: Any, what: str, name: str, obj: Any, options: Any, lines: list[str]) -> None:
    del app, obj, options
    is_variant = what == "module" and name.startswith("elastic_jax.algorithms.")
    lines[:] = equations.converted(lines) if is_variant else docstrings.converted(lines)
    if what == "attribute" and lines:  # napoleon treats text before a colon as a type
        lines[:] = [line.replace(": ", " – ") for line in lines]


def _link(app: Any, name: str, text: list[str]) -> None:
    page = Path(app.env.doc2path(name))
    if page.suffix == ".md" and page.parent.name != "reference":
        text[0] = links.rewritten(outputs.without_stored(text[0]), page, page)
        for comment, markup in ONLY_ON_SITE.items():
            text[0] = text[0].replace(comment, markup)
    if name == "index":
        readme = links.ROOT / "README.md"
        text[0] = links.rewritten(readme.read_text(encoding="utf-8"), readme, page) + "\n" + text[0]
    if "```{code-cell}" in text[0]:
        print(f"executing {name}", flush=True)
    if name in links.BELOW:
        text[0] += f"\n```{{toctree}}\n:hidden:\n:glob:\n\n{links.BELOW[name]}\n```\n"


def _link_proofs(app: Any, error: Exception | None) -> None:
    if error is None and app.builder.format == "html":
        proofs.link_to_site(Path(app.outdir))
        links.write_redirects(Path(app.outdir))


def setup(app: Any) -> None:
    """Write the reference before pages are read, and convert docstrings before napoleon processes them."""
    reference.write()
    links.write_copies()
    papers.write()
    # in a separate process, because JAX must not have started when Sphinx forks
    subprocess.run([sys.executable, curves.__file__], check=True)
    proofs.write_some()
    importlib.import_module("sphinx-mathjax-offline").setup(app)  # as an extension it would prevent parallel builds
    app.add_post_transform(tables.Stacked)
    app.connect("source-read", _link)
    app.connect("build-finished", _link_proofs)
    app.connect("autodoc-process-docstring", _convert, priority=100)
