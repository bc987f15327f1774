"""What clients of `concurrent.futures`, `multiprocessing` and joblib expect of a pool."""

from __future__ import annotations

import itertools
import multiprocessing
from concurrent.futures import Future

import numpy as np
import pytest
from joblib import Parallel, delayed

import taskgraph as tg
from taskgraph.pools.adapters.multiprocessing import IMapIterator


def test_the_methods_of_multiprocessing_give_the_same_as_there():
    from multiprocessing.pool import ThreadPool

    def main(pool):
        seen = []
        failed = pool.apply_async(int, ["x"], error_callback=lambda error: seen.append(type(error)))
        failed.wait(10)
        results = [
            failed.successful(),
            pool.apply(int, ["11"], {"base": 2}),
            list(pool.map(abs, [-1, -2], 5)),
            pool.starmap(pow, [(2, 3), (3, 2)]),
            list(pool.imap(abs, iter([-3, -4]))),
            pool.imap(abs, [-8]).next(10),
            sorted(pool.imap_unordered(abs, [-5, -6], chunksize=2)),
            pool.map_async(abs, [-7], callback=seen.append).get(10),
            pool.starmap_async(pow, []).get(10),
            pool._processes,
        ]
        pool.close()
        pool.join()
        return results, seen

    assert tg.pool(main) == main(ThreadPool(2))


@pytest.mark.parametrize("is_ordered", [True, False])
def test_imap_goes_on_after_a_timeout_and_after_an_exception(is_ordered):
    first, second = Future(), Future()
    results = IMapIterator([first, second], is_ordered=is_ordered)
    with pytest.raises(multiprocessing.TimeoutError):
        results.next(0)
    first.set_exception(KeyError())
    second.set_result(2)
    with pytest.raises(KeyError):
        next(results)
    assert list(results) == [2]


def test_failures_end_the_job_if_main_has_seen_none_of_their_map():
    def main(pool):
        with pytest.raises(ZeroDivisionError):
            list(pool.map(divmod, [1, 2], [0, 0]))
        with pytest.raises(ZeroDivisionError):
            Parallel(2)(delayed(divmod)(one, 0) for one in range(5))
        next(pool.map(int, ["1", "abandoned"]))
        pool.apply_async(int, ["handled"], error_callback=id)
        pool.submit(int, "ignored").exception()
        pool.map(int, ["1", "x", "y"])
        pool.apply_async(int, ["z"], callback=id)

    with pytest.raises(tg.UsageError, match=r"main has not read the failure of 3 calls.* in int: ValueError: .*'x'"):
        tg.pool(main)


def test_a_callback_gets_each_result_even_if_nobody_iterates():
    seen = []
    assert list(tg.pool(lambda pool: pool.map(abs, [-1, -2], callback=seen.append) and seen)) == [1, 2]


def test_numpy_takes_the_results_of_a_map():
    assert tg.pool(lambda pool: np.array(pool.map(divmod, [7, 9], [2, 2]))).tolist() == [[3, 1], [4, 1]]
    assert tg.pool(lambda pool: np.mean(pool.map(abs, [-1, -3]))) == 2


def test_a_map_with_a_buffer_reads_only_so_far_ahead():
    numbers = itertools.count()
    assert tg.pool(lambda pool: next(one for one in pool.map(abs, numbers, buffersize=4) if one == 9)) == 9
    assert next(numbers) == 14
    with pytest.raises(ValueError, match="buffersize=0"):
        tg.pool(lambda pool: pool.map(abs, [], buffersize=0))


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 10_000])
def test_a_generator_for_joblib_may_refill_one_array(size):
    def calls(array):
        for array[0] in range(9):
            yield delayed(np.sum)(array)

    assert tg.pool(lambda pool: Parallel(4)(calls(np.zeros(size)))) == list(range(9))


def test_joblib_raises_the_exception_of_a_call():
    with pytest.raises(ZeroDivisionError):
        tg.pool(lambda pool: Parallel(2)(delayed(divmod)(1, one) for one in (1, 0, 2)))


def test_a_view_of_a_mapped_file_is_written_in_place(tmp_path):
    mapped, plain = np.memmap(tmp_path / "table", int, "w+", offset=5000, shape=(4, 6)), np.zeros((4, 6), int)
    tg.pool(lambda pool: pool.submit(np.copyto, mapped[:0:-2, 1::2].T, [1, 2]).result())
    np.copyto(plain[:0:-2, 1::2].T, [1, 2])
    assert mapped.tolist() == plain.tolist()
