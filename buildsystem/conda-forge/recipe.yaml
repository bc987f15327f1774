# To submit this to conda-forge, replace the path by the url and sha256 of a release's source distribution, and add
# about.homepage and extra.recipe-maintainers.
package:
  name: taskgraph-mpi
  version: "0.1.0"

source:
  path: ../..

build:
  number: 0
  skip:
    - not linux
    - match(python, "<3.11")
  string: mpi_${{ mpi }}_py${{ python | version_to_buildstring }}h${{ hash }}_0
  script: python -m pip install . --no-deps --no-build-isolation -vv
  python:
    entry_points:
      - taskgraph = taskgraph.cli.main:main

requirements:
  build:
    - ${{ compiler("c") }}
    - ${{ stdlib("c") }}
  host:
    - python
    - pip
    - setuptools >=77
    - cython >=3.1
    - numpy
    - mpi4py >=4
    - ${{ mpi }}
  run:
    - python
    - etcd
    - numpy >=2
    - mpi4py >=4
    - etcd3 ==0.12.0
    - grpcio >=1.60
    - protobuf >=3.20
    - rich >=13
    - click >=8.1
    - cloudpickle >=3
    - fsspec >=2024.2
    - python-xxhash >=3.4
    - cryptography >=42
    - psutil >=6
    - pyelftools >=0.31
    - greenlet >=3.1
    - threadpoolctl >=3.5
    - pyyaml >=6
  run_constraints:
    - taskgraph <0a0  # another project with the same import name

tests:
  - python:
      imports: [taskgraph]
  - files:
      source: [examples/regression.py]
    script:
      - taskgraph run -n 2 examples/regression.py

about:
  summary: Task graphs and existing MPI or PyTorch loops that survive dead processes, lost hosts and time limits
  license: Apache-2.0
  license_file: LICENSE
