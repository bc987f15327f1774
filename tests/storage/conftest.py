from contextlib import ExitStack

import pytest

from tests.storage import stand_in


@pytest.fixture
def mount():
    """Return a function like `stand_in.mounted`. Name this fixture first, so that it outlasts the test's jobs."""
    with ExitStack() as stack:

        def mount(**traits):
            try:
                return stack.enter_context(stand_in.mounted(**traits))
            except stand_in.Unavailable as why:
                pytest.skip(f"the stand-in for a parallel file system is unavailable: {why}")

        yield mount
