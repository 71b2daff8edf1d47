# ruff: noqa: RUF001  # Chinese punctuation
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.client.prompts.semantic.terms import default_lexicon
from kvorum.client.prompts.semantic.verifier import Verifier
from kvorum.core.errors import InvalidArgumentError

VERIFIERS = [Verifier(), Verifier(rewording=True)]

ACCEPTED = [
    ("How do I renew my licence?", "how can I renew my licence"),
    ("What's the price of 1,000 screws?", "Please, what is the cost of 1000 screws"),
    ("I can’t sign in", "I cannot log in."),
    ("It won't start", "It will not start!"),
    ("Walk twenty-five km", "Walk 25 kilometres"),
    ("Hi, can you tell me why cats swim? Thanks!", "Why cats swim"),
    ("In Oslo, what is the time?", "What is the time in Oslo?"),
    ("Install Nginx on Debian", "install nginx on debian"),
    ("请问如何开发票？", "怎么开发票"),
    ("怎么办理签证？", "签证怎么办理"),
    ("什么是通货膨胀", "通货膨胀是什么？"),
    ("走二十五公里", "走２５千米。"),
    ("Wie spät ist es?", "Wie spät ist es"),
]
REJECTED = {
    "number": [
        ("Add 15 users", "Add 16 users"),
        ("Add fifteen users", "Add fifty users"),
        ("Add two hundred users", "Add two thousand users"),
        ("Round 0.5", "Round 0.6"),
        ("Is -3 prime?", "Is 3 prime?"),
        ("Is minus three prime?", "Is three prime?"),
        ("What is 5!", "What is 5"),
        ("What is 2²?", "What is 22?"),
        ("Is x != y?", "Is x = y?"),
        ("Is 5 mW a lot?", "Is 5 MW a lot?"),
        ("Wait 3 seconds", "Wait 3 hours"),
        ("Weigh five ounces", "Weigh five pounds"),
        ("Call at 8 am", "Call at 8"),
        ("Send $20", "Send £20"),
        ("Use version 2.10", "Use version 2.1"),
        ("Is seat 5a free?", "Is seat 5 free?"),
        ("三个月的销量", "三月的销量"),
        ("借三万元", "借三千元"),
        ("借一万五", "借一万零五"),
        ("买十一个", "买十个"),
        ("负五的平方", "五的平方"),
        ("停车一个半小时", "停车半小时"),
        ("两月的销量", "二月的销量"),
        ("Remind me at 10", "Remind me in 10"),
    ],
    "name": [
        ("Call Anna today", "Call Hanna today"),
        ("Anna is late", "Hanna is late"),
        ("Who is Mr Williams?", "Who is Mr William?"),
        ("Is vitamin A safe?", "Is vitamin safe?"),
        ('Translate "the cat"', 'Translate "a cat"'),
        ("Translate 'big dog'", "Translate 'large dog'"),
        ("联系王芳", "联系王方"),
        ("中国的银行", "中国银行"),
        ("Ist das für Kinder?", "Ist das nicht für Kinder?"),
        ("Il a mangé ici", "Il mangé ici"),
    ],
    "negation": [
        ("Is it ready?", "Isn't it ready?"),
        ("Tea with sugar", "Tea without sugar"),
        ("Why is it safe?", "Why is it unsafe?"),
        ("I have paid", "I have never paid"),
        ("我能登录", "我不能登录"),
        ("已付款的订单", "未付款的订单"),
    ],
    "order": [
        ("Trains from Rome to Milan", "Trains from Milan to Rome"),
        ("Trains from Rome to Milan", "Trains to Rome from Milan"),
        ("Why do dogs chase cats?", "Why do cats chase dogs?"),
        ("What percent of 20 is 80?", "What percent is 20 of 80?"),
        ("What is 8 / 2?", "What is 2 / 8?"),
        ("Run it, do not stop it", "Do not run it, stop it"),
        ("广州怎么去深圳", "深圳怎么去广州"),
        ("谁的老师是王芳", "王芳是谁的老师"),
    ],
    "wording": [
        ("Who is the mayor?", "Who was the mayor?"),
        ("Why pay?", "When pay?"),
        ("打开蓝牙", "关闭蓝牙"),
    ],
}


@pytest.mark.parametrize("verifier", VERIFIERS)
@pytest.mark.parametrize(("first", "second"), ACCEPTED)
def test_equivalent_prompts_are_accepted_and_share_a_key(verifier, first, second):
    assert verifier.difference(first, second) is None
    assert verifier.key(first) == verifier.key(second)


@pytest.mark.parametrize("verifier", VERIFIERS)
@pytest.mark.parametrize("reason", REJECTED)
def test_differences_are_rejected_in_both_directions(verifier, reason):
    pairs = REJECTED[reason] + [pair[::-1] for pair in REJECTED[reason]]
    assert {pair: verifier.difference(*pair) for pair in pairs} == dict.fromkeys(pairs, reason)


@pytest.mark.parametrize(
    "pair",
    [
        ("email anna today", "email hanna today"),
        ("raise the limit", "lower the limit"),
        ("维生素a的作用", "维生素的作用"),
        ("use http", "use https"),
        ("solve x + a", "solve x + i"),
        ("When did Elizabeth I die?", "When did Elizabeth die?"),
        ("signs of vitamin a deficiency", "signs of vitamin deficiency"),
        ("What is my password?", "What is a password?"),
        ("I have a few friends", "I have few friends"),
        ("Where is the glass?", "Where are the glasses?"),
        ("Translate: hello", "Translate: thanks"),
        ("Hello in French?", "Thanks in French?"),
        ("Can you swim?", "swim"),
        ("Hello", "Thanks"),
    ],
)
def test_only_rewording_accepts_other_lower_case_words(pair):
    assert [verifier.difference(*pair) for verifier in VERIFIERS] == ["wording", None]


@pytest.mark.parametrize("template", ["say {} now", "{} means what", "define {}", "王{}芳"])
def test_no_listed_phrase_is_dropped_from_a_sentence(template):
    phrases = {("" if key[0] >= "一" else " ").join(key) for key in default_lexicon()}
    empty = template.format("")
    assert [x for x in phrases if not VERIFIERS[0].difference(template.format(x), empty)] == []


def test_synonyms_can_be_added():
    verifier = Verifier(synonyms=[["basket", "shopping cart"], ["购物车", "购物篮"]])
    assert verifier.difference("Empty my basket", "Empty my shopping cart") is None
    assert verifier.difference("清空购物车", "清空购物篮") is None
    with pytest.raises(InvalidArgumentError, match="synonyms"):
        Verifier(synonyms=["basket", "cart"])


@pytest.mark.slow
@pytest.mark.smoke
@settings(max_examples=50)
@given(st.text() | st.text("aAI n't5,.-\"不一十的é"), st.text("aAI n't5,.-\"不一十的"))
def test_any_text_is_accepted_for_itself_and_verdicts_are_symmetric(first, second):
    for verifier in VERIFIERS:
        assert verifier.difference(first, first) is None
        accepted = verifier.difference(first, second) is None
        assert accepted == (verifier.difference(second, first) is None)
        assert not accepted or verifier.key(first) == verifier.key(second)
