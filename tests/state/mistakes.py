"""Ways to carry a value from step to step outside of a program's state, their harmless look-alikes, and the programs.

Each row defines ``value(step)``, and each kind of program adds up its results. A row has the outcome for each kind:

- `PLAIN`: the plain loop's result, without any warning, even after a resume in another process;
- `Gap`: ``NOT PROTECTED`` names the object before any failure, and ends a strict job;
- `Question`: a warning names the object before any failure, and a strict job goes on;
- `Refusal`: an error names the object, even if the job is not strict.
"""

from __future__ import annotations

from typing import NamedTuple

STEPS = 8

PLAIN = None


class Gap(str):
    __slots__ = ()


class Question(str):
    __slots__ = ()


class Refusal(str):
    __slots__ = ()


class Row(NamedTuple):
    """`source` is part of the script, and `module` is the file ``package/helper.py``."""

    source: str
    graph: str | None = PLAIN
    trainer: str | None = PLAIN
    run: str | None = PLAIN
    steps: str | None = PLAIN
    module: str = ""


PROGRAMS = {
    "plain": """
        result = float(sum(value(step) for step in range(STEPS)))
        """,
    "graph": """
        class Adder(tg.Task):
            def init(self, framework):
                self.total = framework.protect("total", np.zeros(()))

            def set_epoch(self, ctx, epoch):
                ctx.compose(self.add)

            def add(self, ins, outs):
                self.total += value(self.ctx.epoch)

            def exit(self):
                return float(self.total)

        job = tg.Job("table", num_tasks=1, epochs=STEPS)
        job.set_task_builder(lambda task_id: Adder())
        if status := job.start():
            raise SystemExit(status)
        result = job.results[0]
        """,
    "trainer": """
        import torch

        model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
        torch.nn.init.zeros_(model.weight)

        def loss(model, batch):
            return -model(batch).mean() * float(value(trainer.step))

        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        data = torch.ones(1, 1, dtype=torch.float64)
        trainer = tg.Trainer(model, optimizer, data, loss, batch_size=1, steps=STEPS, tasks=1, name="table")
        if status := trainer.start():
            raise SystemExit(status)
        result = model.weight.item()
        """,
    "run": """
        def main(comm):
            total = 0.0
            for step in comm.steps(STEPS):
                total += value(step)
            return float(total)

        result = tg.run(main, name="table")
        """,
    "steps": """
        total = 0.0
        for step in tg.steps(STEPS, name="table"):
            total += value(step)
        result = float(total)
        """,
}

COUNT = """
    calls = 0

    def count(step):
        global calls
        calls += 1
        return calls
    """


def wrapped_by(wrapper: str) -> Row:
    source = f"import package.helper\nvalue = {wrapper}(package.helper.count)"
    return Row(source, Refusal("package.helper.calls"), Gap("calls"), module=COUNT)


MISTAKES = {
    "global": Row(COUNT + "value = count", Refusal("calls"), Gap("calls")),
    "item of a global": Row(
        """
        seen = {"calls": 0}

        def value(step):
            seen["calls"] += 1
            return seen["calls"]
        """,
        Refusal("seen"),
        Gap("seen['calls']"),
    ),
    "environment": Row(
        """
        def value(step):
            os.environ["CALLS"] = str(int(os.environ.get("CALLS", "0")) + 1)
            return int(os.environ["CALLS"])
        """,
        trainer=Gap("os.environ['CALLS']"),
    ),
    "class attribute": Row(
        """
        class Schedule:
            calls = 0

        def value(step):
            Schedule.calls += 1
            return Schedule.calls
        """,
        Refusal("Schedule.calls"),
        Gap("Schedule.calls"),
    ),
    "imported function": Row(
        "from package.helper import count as value", Refusal("package.helper.calls"), Gap("calls"), module=COUNT
    ),
    "module": Row(
        """
        from package import helper

        def value(step):
            return helper.count(step)
        """,
        Refusal("package.helper.calls"),
        Gap("calls"),
        module=COUNT,
    ),
    "nested module": Row(
        """
        import package.helper

        def value(step):
            return package.helper.count(step)
        """,
        Refusal("package.helper.calls"),
        Gap("calls"),
        module=COUNT,
    ),
    "import in the function": Row(
        """
        import package.helper

        def value(step):
            from package.helper import count
            return count(step)
        """,
        Refusal("package.helper.calls"),
        Gap("calls"),
        module=COUNT,
    ),
    "method of an object": Row(
        """
        calls = 0

        class Schedule:
            def rate(self, step):
                global calls
                calls += 1
                return calls

        schedule = Schedule()

        def value(step):
            return schedule.rate(step)
        """,
        Refusal("calls"),
        Gap("calls"),
    ),
    "table of functions": Row(
        COUNT
        + """
    functions = {"count": count}

    def value(step):
        return functions["count"](step)
    """,
        Refusal("calls"),
        Gap("calls"),
    ),
    "closure": Row(
        """
        def counter():
            calls = 0

            def count(step):
                nonlocal calls
                calls += 1
                return calls

            return count

        value = counter()
        """,
        Refusal("calls, a variable around counter.<locals>.count,"),
        Gap("calls"),
    ),
    "default argument": Row(
        """
        def value(step, seen=[]):
            seen.append(step)
            return len(seen)
        """,
        Refusal("value.__defaults__"),
        Gap("value.__defaults__[0]"),
    ),
    "function as a default argument": Row(
        COUNT
        + """
    def value(step, function=count):
        return function(step)
    """,
        Refusal("calls"),
        Gap("calls"),
    ),
    "function attribute": Row(
        """
        def value(step):
            value.calls += 1
            return value.calls

        value.calls = 0
        """,
        Refusal("value.__dict__"),
        Gap("value.calls"),
    ),
    "decorator": Row(
        COUNT
        + """
    def checked(function):
        def wrapper(step):
            return abs(function(step))

        return wrapper

    value = checked(count)
    """,
        Refusal("calls"),
        Gap("calls"),
    ),
    "decorator of a library": wrapped_by("functools.singledispatch"),
    "partial": wrapped_by("functools.partial"),
    "vectorize": wrapped_by("np.vectorize(otypes=[float])"),
    "lru_cache": wrapped_by("functools.lru_cache")._replace(trainer=Question("calls"), run=Refusal("value")),
    "generator in a module": Row(
        "from package.helper import value",
        Refusal("package.helper.rng"),
        Gap("rng"),
        module="""
        import numpy as np

        rng = np.random.default_rng(0)

        def value(step):
            return rng.integers(1000)
        """,
    ),
}

LOOK_ALIKES = {
    "environment for a child": Row(
        """
        def value(step):
            os.environ["STEP"] = str(step)
            os.environ.setdefault("QUIET", "1")
            return int(os.environ["STEP"]) + int(os.environ["QUIET"])
        """
    ),
    "constant table": Row(
        """
        table = [(step, step**2) for step in range(20_000)]

        def value(step):
            return table[step][1]
        """,
    ),
    "constant behind a module and a partial": Row(
        """
        from package import helper

        value = functools.partial(helper.scaled, offset=1)
        """,
        module="""
        scale = 3

        def scaled(step, offset):
            return scale * step + offset
        """,
    ),
    "pure function with a cache": Row(
        """
        @functools.lru_cache
        def value(step):
            return step**2
        """,
    ),
    "table that is built on first use": Row(
        """
        table = None

        def value(step):
            global table
            if table is None:
                table = np.arange(STEPS) ** 2
            return table[step]
        """,
        Refusal("table"),
    ),
    "record array with objects": Row(
        """
        table = np.zeros(STEPS, [("scale", "f8"), ("terms", "O")])
        table["scale"], table["terms"] = 2, [[1] * step for step in range(STEPS)]

        def value(step):
            return table["scale"][step] * sum(table["terms"][step])
        """,
    ),
    "timer": Row(
        """
        def timed(function):
            seconds = []

            @functools.wraps(function)
            def wrapper(step):
                began = time.perf_counter()
                result = function(step)
                seconds.append(time.perf_counter() - began)
                return result

            return wrapper

        @timed
        def value(step):
            return step**2
        """,
        Refusal("seconds, a variable around value,"),
    ),
    "memo": Row(
        """
        def value(step, memo={}):
            if step not in memo:
                memo[step] = step**2
            return memo[step]
        """,
        Refusal("value.__defaults__"),
    ),
    "memo that is scratch": Row(
        """
        def value(step, memo=tg.scratch({})):
            if step not in memo:
                memo[step] = step**2
            return memo[step]
        """,
    ),
    "decorators of libraries": Row(
        """
        @contextlib.contextmanager
        def section():
            yield

        @section()
        @np.errstate(divide="ignore")
        @functools.singledispatch
        def value(step):
            return step**2
        """,
    ),
}
