"""Python runs signal handlers in the main thread, and each task has another one."""

from tests.helpers.scripts import run, write

WITH_AN_ALARM = """
    def too_late(number, frame):
        raise TimeoutError

    def solve(comm):
        for step in comm.steps(3):
            signal.alarm(1)
            try:
                time.sleep(60)
            except TimeoutError:
                return

    signal.signal(signal.SIGALRM, too_late)
    try:
        tg.run(solve)
    except TimeoutError:
        print("caught by the script")
"""


def test_the_exception_of_a_signal_handler_ends_the_job_with_an_explanation(tmp_path):
    done = run(write(tmp_path, WITH_AN_ALARM), ranks=None)
    assert done.stdout == "caught by the script\n", done
    assert done.stderr.count("taskgraph: a signal handler raised TimeoutError") == 1, done
