"""Random programs, run as real jobs with random kills, and compared with plain NumPy.

=============  =========================================================================================================
`program`      a program as plain data
`values`       the values that it sends, and the operations that combine them
`state`        what one task computes from the values that it gets
`model`        runs programs in plain NumPy. Neither it nor the modules above import taskgraph
`writes`       the files that its tasks may write
`as_graph`     runs them as a graph
`as_loop`      runs them with `tg.run`
`generator`    draws programs
`plans`        draws the jobs that run them: placements, options, limits and failures
`rank`         the script of a launch
`series`       starts launches, judges their jobs, and counts what these have met
`shrink`       makes a failing launch as small as it can
`branches`     checks that the series, or a named test, takes each branch of the compiled engine
=============  =========================================================================================================
"""
