"""A plot is recognized, so that the next one may replace it."""

import pytest

from kvorum.tools.figures import is_own_figure, open_figure


@pytest.mark.slow
@pytest.mark.parametrize("name", ["plot.svg", "plot.png"])
def test_a_written_figure_is_recognized(tmp_path, name):
    pytest.importorskip("matplotlib")
    path = tmp_path / name
    with open_figure(path, (1, 1)):
        pass
    assert is_own_figure(path)
