"""The page of ``taskgraph report``: the record of a run as one HTML file.

The page has no script, and loads nothing. Texts of the program reach it in two places only, which both escape them: the
template, and the tooltips of `cli.report.svg`. matplotlib never sees one, so it cannot take it for a formula. It
may import `testing`, and all layers below. Read `document.py` first.
"""
