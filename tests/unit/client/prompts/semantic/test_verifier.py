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
    ("How would I decorate a room?", "How to decorate a room"),
    ("What's the price of screws?", "Please, what is the price of screws"),
    ("I can’t sign in", "I cannot sign in."),
    ("Walk twenty-five km", "Walk 25 kilometres"),
    ("Walk 1,000 km", "Walk 1000 km"),
    ("Hi, can you tell me why cats swim? Thanks!", "Why cats swim"),
    ("Which are the best books on Zen?", "What are the best books on Zen?"),
    ("Which plan should I choose?", "What plan should I choose?"),
    ("Why does people lie?", "Why do people lie?"),
    ("Who was your first teacher, and why?", "Who was your first teacher and why?"),
    ("Where can I get the best pasta ?", "Where can I get the best pasta?"),
    ("How do I read a file in C++?", "How can I read a file in C++?"),
    ("What is the range of f(x) = x^2?", "What is the range of f(x) =x^2?"),
    ("请问如何开发票？", "怎么开发票"),
    ("我的订单在哪里", "我的订单在哪儿"),
    ("走二十五公里", "走25千米。"),
]
LOOP = "What is the output?\nfor n in range(4):\n    total += n\n{}show(total)"
STORY = "She told him that the whole family had been reading about {} all night."
# Pairs that differ only in what a comparison of words would overlook.
DISTINCT = {
    "layout": [
        (LOOP.format("    "), LOOP.format("")),
        (LOOP.format("    "), LOOP.format("\t")),
        ("How do I run\nls", "How can I run\nls"),
        ("Why does x = 5 fail?", "Why does x=5 fail?"),
        ("What does rm -r /tmp do?", "What does rm -r / tmp do?"),
        ("Why is [ $(id) = 0 ] true?", "Why is [ $(id)=0 ] true?"),
        ("Count the gaps in a  b", "Count the gaps in a b"),
        ("What is os.path?", "What is os. path?"),
        ("下雨天 留客天", "下雨 天留客天"),
    ],
    "case": [
        ("What does git branch -d do?", "What does git branch -D do?"),
        ("How many bits are in a MB?", "How many bits are in a Mb?"),
        ("Co is a metal", "co is a metal"),
        ("WHO is in charge?", "Who is in charge?"),
        ("What is i squared?", "What is I squared?"),
        ("How do I remove Rust?", "How do I remove rust?"),
        (STORY.format("Turkey"), STORY.format("turkey")),
        (STORY.format("Nice"), STORY.format("nice")),
        (STORY.format("Ripple"), STORY.format("ripple")),
    ],
    "punctuation": [
        ("You are leaving.", "You are leaving?"),
        ("Why wait? You are leaving", "Why wait? You are leaving?"),
        ("How do I escape ?", "How do I escape?"),
        ("What is $?", "What is $"),
        ("Run git add .", "Run git add"),
        ("Why does len（x） fail?", "Why does len(x) fail?"),
        ("Is “a” valid?", 'Is "a" valid?'),
        ("他走了。", "他走了？"),
    ],
    "senses": [
        ("Is five valid JSON?", "Is 5 valid JSON?"),
        ("Is 1,500 valid JSON?", "Is 1500 valid JSON?"),
        ("How do I look?", "How can I look?"),
        ("What is aromatic?", "Which is aromatic?"),
        ("Hello, world in Java", "world in Java"),
        ("如何评价中国", "中国如何评价"),
        ("怎么手机没声音", "如何手机没声音"),
    ],
    "mentions": [
        ("Is the grammar right: The dogs is hungry.", "Is the grammar right: The dogs are hungry."),
        ("What rhymes with big?", "What rhymes with large?"),
        ("How do I get there in German?", "How can I get there in German?"),
        ("Translate you are leaving.", "Translate you are leaving"),
        ("How many letters are in 5 km?", "How many letters are in five kilometres?"),
        ("How do I help? Is that rude?", "How can I help? Is that rude?"),
        ("Check this: it works.", "Check this: it works"),
        ("哪里怎么读", "哪儿怎么读"),
        ("Wie spät ist es.", "Wie spät ist es"),
    ],
}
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
        ("打开蓝牙", "关闭蓝牙"),
        ("联系王芳", "联系王方"),
        ("中国的银行", "中国银行"),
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
        ("run it, do not stop it", "do not run it, stop it"),
        ("广州怎么去深圳", "深圳怎么去广州"),
        ("谁的老师是王芳", "王芳是谁的老师"),
    ],
    "wording": [
        ("Who is the mayor?", "Who was the mayor?"),
        ("Why pay?", "When pay?"),
        ("Ist das für Kinder?", "Ist das nicht für Kinder?"),
        ("Il a mangé ici", "Il mangé ici"),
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


@pytest.mark.parametrize("kind", DISTINCT)
def test_everything_that_can_change_the_answer_is_compared(kind):
    assert [pair for pair in DISTINCT[kind] if not Verifier().difference(*pair)] == []


@pytest.mark.parametrize(
    "pair",
    [
        ("email anna today", "email hanna today"),
        ("raise the limit", "lower the limit"),
        ("维生素a的作用", "维生素的作用"),
        ("use http", "use https"),
        ("Is it time to eat, grandma?", "Is it time to eat grandma?"),
        ("Draw a man-eating fish", "Draw a man eating fish"),
        ("How do I pick a lock?", "How do I choose a lock?"),
        ("Why does colour fail in CSS?", "Why does color fail in CSS?"),
        ("When did Elizabeth I die?", "When did Elizabeth die?"),
        ("signs of vitamin a deficiency", "signs of vitamin deficiency"),
        ("What is my password?", "What is a password?"),
        ("I have a few friends", "I have few friends"),
        ("Where is the glass?", "Where are the glasses?"),
        ("can you swim", "swim"),
        ("hello", "thanks"),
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


def test_two_spellings_of_one_quantity_keep_their_order():
    first, second = "Is it 5 km or five kilometres?", "Is it five kilometres or 5 km?"
    assert Verifier().difference(first, second) == "wording"
    assert Verifier().difference(first, first) is None
