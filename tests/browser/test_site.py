"""The site that ``make docs`` has built."""

from __future__ import annotations

import pytest

import taskgraph as tg
from taskgraph.cli.main import main
from tests.helpers.pages import PAGES, ROOT

SITE = ROOT / "build" / "docs"


@pytest.mark.parametrize("source", PAGES, ids=lambda path: path.name)
def test_a_page_opens_without_a_network_and_fits_the_window(visit, source):
    page = visit(SITE / source.relative_to(ROOT).with_suffix(".html"), SITE)
    assert page.locator("article h1").count() == 1
    assert page.evaluate("[...document.images].every(image => image.naturalWidth > 0)")
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_the_reference_has_each_public_name_and_command(visit):
    pages = [visit(path, SITE) for path in SITE.glob("docs/reference/api-*.html")]
    names = [name for page in pages for name in page.locator("dt.sig").evaluate_all("all => all.map(one => one.id)")]
    assert {name.split(".")[1] for name in names if name} >= set(tg.__all__) - {"__version__"}
    usages = visit(SITE / "docs" / "reference" / "commands.html", SITE).locator("article").inner_text()
    assert not [name for name in main.commands if f"taskgraph {name} [OPTIONS]" not in usages]


def test_the_page_of_examples_shows_each_program(visit):
    shown = (
        visit(SITE / "docs" / "start" / "examples.html", SITE)
        .locator("article details:has(pre) summary")
        .all_inner_texts()
    )
    assert sorted(shown) == sorted(
        path.name for path in ROOT.glob("examples/**/*.py") if path.parent.name not in ("mpi4py", "original")
    )


def test_the_search_finds_a_page(visit):
    page = visit(SITE / "index.html", SITE)
    page.locator("input.sidebar-search").fill("torchft")
    page.keyboard.press("Enter")
    page.locator("#search-results a", has_text="Other tools").first.wait_for()
