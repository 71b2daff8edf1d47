"""A program's changes to a model are found, and an engine's own are not. It needs no torch."""

import functools
import sys
from types import SimpleNamespace
from unittest import mock

import pytest

from kvorum.client.engines.shared.model_code import ModelCode, has_foreign_hooks
from tests.unit.client.engines.shared.fake_model import ENGINE, engine, make_model


def steer(*_):
    pass


def wrap(module):
    module.forward = functools.wraps(module.forward)(lambda: None)


class Steered(engine.Layer):
    pass


PATCHES = {
    "hook": lambda model, _: model.first._forward_hooks.update({1: steer}),
    "pre-hook": lambda model, _: model._forward_pre_hooks.update({1: functools.partial(steer)}),
    "global hook": lambda _, patch: patch.setitem(
        sys.modules, "torch.nn.modules.module", SimpleNamespace(_global_forward_hooks={1: steer})
    ),
    "forward": lambda model, _: wrap(model.first),
    "callable object": lambda model, _: setattr(model.first, "forward", mock.Mock()),
    "decorated forward": lambda model, _: setattr(model, "forward", engine.decorate(steer)),
    "class forward": lambda _, patch: patch.setattr(engine.Layer, "forward", steer),
    "other method": lambda _, patch: patch.setattr(engine.Layer, "rotate", steer),
    "delegate": lambda model, _: setattr(model.first.impl, "forward", steer),
    "subclass": lambda model, _: model._modules.update(first=Steered()),
}
SWAPS = {
    "engine's class": lambda model, _: model._modules.update(first=engine.Module()),
    "removal": lambda model, _: model._modules.pop("second"),
    "other's forward": lambda model, _: setattr(model.first, "forward", model.second.forward),
    "constant": lambda model, _: setattr(model.first, "epsilon", 0.1),
}


@pytest.mark.parametrize("name", [*PATCHES, *SWAPS])
def test_a_later_change_is_found(name, monkeypatch):
    model = make_model()
    code = ModelCode(model, [ENGINE])
    assert not code.change(model)
    (PATCHES | SWAPS)[name](model, monkeypatch)
    assert code.change(model)


@pytest.mark.parametrize("name", PATCHES)
def test_a_change_before_the_start_is_found_and_stays(name, monkeypatch):
    model = make_model()
    PATCHES[name](model, monkeypatch)
    code = ModelCode(model, [ENGINE])
    monkeypatch.undo()
    assert code.change(make_model())


def test_an_undone_change_does_not_count():
    model = make_model()
    code, original = ModelCode(model, [ENGINE]), model.first.forward
    wrap(model.first)
    assert code.change(model) == "forward from tests in first"
    model.first.forward = original
    assert not code.change(model)


def test_the_engines_own_changes_and_those_after_the_kv_do_not_count():
    model = make_model()
    model.first.forward = engine.decorate(model.first.forward)
    code = ModelCode(model, [ENGINE])
    model.second.forward = engine.decorate(model.second.forward)
    model.second._forward_hooks[1] = model.first.rotate
    model._modules["built on first use"] = engine.Layer()
    model.compute_logits = model.load_weights = steer
    assert not code.change(model)
    assert not has_foreign_hooks([model.second], [ENGINE])
    assert has_foreign_hooks([model.second], ["another"])


def test_a_lasting_change_is_looked_for_after_a_hook_was_registered(monkeypatch):
    handle = SimpleNamespace(next_id=0)
    monkeypatch.setitem(sys.modules, "torch.utils.hooks", SimpleNamespace(RemovableHandle=handle))
    model = make_model()
    code = ModelCode(model, [ENGINE])
    assert not code.lasting_change(None)  # it does not read the model
    handle.next_id += 1
    model._forward_hooks[1] = steer
    assert code.lasting_change(model)
    handle.next_id += 1
    model._forward_hooks.clear()
    assert code.lasting_change(model)
