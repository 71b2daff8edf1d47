"""The TF-IDF cosine equals its definition."""

import math

import numpy as np
import pytest

from kvorum.client.prompts.similarity import TfIdfIndex, terms_of


def terms(*tokens):
    return terms_of(np.array(tokens, np.uint32))


def test_terms_common_to_all_documents_weigh_less():
    index = TfIdfIndex({"a": terms(1, 2, 3), "b": terms(1, 2, 4)})
    rare = math.log(3 / 2) + 1  # the pair (1, 2) has the weight 1
    assert index.nearest(terms(2, 3), "ab") == (pytest.approx(rare / math.hypot(1, rare)), "a")
    assert index.nearest(terms(1, 2, 4), "ab") == (pytest.approx(1), "b")
    assert index.nearest(terms(1), "ab")[0] == index.nearest(terms(), "ab")[0] == 0
