"""The variables that libraries keep in their own modules and classes.

`taskgraph.run` gives each task its own values of them, and `taskgraph.steps` names those that steps change. It may
import what `state` may, and the files of `state`. Read `search.py` first.
"""
