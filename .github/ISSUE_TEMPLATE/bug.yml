name: Bug
description: A job fails, hangs or does not recover, or the installation fails.
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here. See SECURITY.md.
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: program
    attributes:
      label: Command and program
      description: The launch line with its `TASKGRAPH_` variables, and the smallest program that shows the bug.
      render: text
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: Output
      description: The traceback, and all lines that begin with `taskgraph:`. If the job hangs, add `taskgraph stacks`.
      render: text
  - type: textarea
    id: doctor
    attributes:
      label: Output of taskgraph doctor
      description: >-
        Run `taskgraph doctor` where the job runs, on a cluster within an allocation. It prints names of hosts and
        paths, so remove what is private. If the installation has failed, paste its error instead.
      render: text
    validations:
      required: true
  - type: input
    id: versions
    attributes:
      label: Versions
      description: Of `taskgraph --version` and `python --version`, and the commit if you have installed from a clone.
    validations:
      required: true
