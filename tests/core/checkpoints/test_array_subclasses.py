"""A checkpoint never passes off the numbers of a subclass of ndarray as the whole value."""

import numpy as np
import pytest

import taskgraph as tg


class Length(np.ndarray):
    pass


def saved(value, place):
    class Holds(tg.Task):
        def init(self, framework):
            self.value = framework.protect("value", value)

        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: None)

    job = tg.Job("holds", 1, epochs=2, checkpoint=place)
    job.set_task_builder(lambda task_id: Holds())
    assert job.start() == 0
    return tg.load_checkpoint(place)[0]


@pytest.mark.parametrize(
    "masked",
    [
        np.ma.masked_equal([1.0, -999.0, 3.0], -999),
        np.ma.masked_less(np.arange(400_000.0).reshape(800, -1), 7),
        np.ma.array([1, 2]),
        np.ma.array([(1, 2.0), (3, 4.0)], "i4,f8", mask=[(0, 1), (0, 0)]),
    ],
)
def test_a_masked_array_keeps_its_mask_and_its_fill_value(masked, tmp_path):
    values = saved({"sea": masked, "again": masked}, tmp_path)
    for found in values["value"]["sea"], values["value['again']"]:
        assert (found.tolist(), found.fill_value) == (masked.tolist(), masked.fill_value)
    assert np.array_equal(values._arrays("value['sea']")[".mask"], masked.mask)


def test_another_subclass_names_what_its_numbers_lack(tmp_path, caplog):
    length = np.ones(3).view(Length)
    length.unit = "km"
    assert saved(length, tmp_path)["value"].tolist() == [1, 1, 1]
    assert "only the numbers of a Length, without its attributes unit" in caplog.text
