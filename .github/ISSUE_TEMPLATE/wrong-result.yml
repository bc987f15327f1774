name: Another result after a failure
description: After a failure or a resume, a result or an output file differs from that of an undisturbed run.
body:
  - type: textarea
    id: what
    attributes:
      label: What differs?
      description: Also say whether two runs without a failure agree with each other.
    validations:
      required: true
  - type: textarea
    id: program
    attributes:
      label: Command and program
      description: >-
        The launch line, and the smallest program that shows the difference. A fault such as
        `TASKGRAPH_FAULTS="kill rank=1 step=23"` lets others repeat it.
      render: text
    validations:
      required: true
  - type: textarea
    id: check
    attributes:
      label: Output of taskgraph check
      description: Run `taskgraph check your_script.py`. Add each `NOT PROTECTED` message of the job.
      render: text
  - type: textarea
    id: doctor
    attributes:
      label: Output of taskgraph doctor
      description: >-
        Run `taskgraph doctor` where the job runs, on a cluster within an allocation. It prints names of hosts and
        paths, so remove what is private.
      render: text
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: Of `taskgraph --version`, `python --version`, and the libraries whose objects the program keeps.
    validations:
      required: true
