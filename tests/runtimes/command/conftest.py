import pytest


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(False, id="ordinary"),
        pytest.param(True, id="fork", marks=pytest.mark.slow),
    ],
)
def is_forked(request):
    """Runs a test of the sandbox twice: with an ordinary start, and as a batch's forked task."""
    return request.param
