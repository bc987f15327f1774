import rustworkx

import taskgraph as tg

TASKS = 1
EXPECTED = (13, 9)


def main(comm):
    graph = rustworkx.generators.path_graph(10)
    for step in comm.steps(3):
        graph.add_node(step)
    return graph.num_nodes(), graph.num_edges()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
