"""The settings of Sphinx for ``make docs``. Its sources are the Markdown files of the repository."""

import sys
from pathlib import Path

import taskgraph

sys.path.insert(0, str(Path(__file__).parent))

project = "taskgraph"
author = "The taskgraph developers"
release = taskgraph.__version__

root_doc = "README"
include_patterns = ["*.md", "docs", "docs/*", "docs/*/*.md", "tests/**/README.md"]
exclude_patterns = ["build", ".*"]
extensions = [
    "myst_parser",
    "plain_markdown",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx_click",
    "sphinx_copybutton",
]

myst_heading_anchors = 4
smartquotes = False  # they would turn the two dashes of an option into one
highlight_language = "text"

default_role = "py:obj"
autodoc_member_order = "bysource"
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented"
autodoc_preserve_defaults = True
napoleon_google_docstring = False
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"taskgraph {release}"
html_static_path = ["static"]
html_css_files = ["manual.css"]
html_copy_source = False
html_show_search_summary = False  # a browser refuses to fetch them if the site is opened as files
html_show_copyright = False
copybutton_exclude = ".linenos, .gp, .go"  # neither the prompt nor the output of a command
