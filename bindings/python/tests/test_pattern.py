"""PatternMemory: storage, similarity search and feedback."""

import threading

import pytest

import bizra


@pytest.fixture
def memory():
    return bizra.PatternMemory("test_node_001")


def test_patterns_are_recalled_by_similarity(memory):
    cat = memory.learn("cats purr", [1.0, 0.0, 0.0], ["animals", "sound"])
    memory.learn("dogs bark", [0.0, 1.0, 0.0], ["animals"])
    memory.learn("rain falls", [0.0, 0.0, 1.0])
    assert cat.startswith("pat_") and len(cat) == 36
    assert (memory.pattern_count(), len(memory), repr(memory)) == (3, 3, "PatternMemory(count=3)")
    hits = memory.recall([0.9, 0.1, 0.0], 5)
    assert [content for content, _, _ in hits] == ["cats purr"]
    content, confidence, tags = hits[0]
    assert (content, confidence, tags) == ("cats purr", 0.5, ["animals", "sound"]) == hits[0]
    assert hits[0].id == cat
    assert 0.99 < hits[0].similarity < 1.0
    assert len(memory.recall([1.0, 1.0, 0.1], 5, min_similarity=0.0)) == 3
    assert [it.content for it in memory.recall([1.0, 1.0, 0.1], tags=["sound"])] == ["cats purr"]
    assert memory.recall([1.0, 0.0], 5) == [], "different dimensions never match"
    assert bizra.PatternMemory("other").recall([1.0, 0.0, 0.0]) == []


def test_identical_text_is_deduplicated(memory):
    pattern_id = memory.learn("cats purr", [1.0, 0.0])
    assert memory.learn("cats purr", [1.0, 0.0]) == pattern_id
    assert memory.learn("cats purr \r\n", [1.0, 0.0]) == pattern_id, (
        "trailing whitespace is ignored"
    )
    assert memory.pattern_count() == 1


def test_near_duplicate_is_stored_separately(memory):
    allowed = memory.learn("Deployments on Friday are allowed.", [1.0, 0.0])
    not_allowed = memory.learn("Deployments on Friday are not allowed.", [1.0, 0.001])
    assert allowed != not_allowed and memory.pattern_count() == 2
    hits = memory.recall([1.0, 0.0], 1)
    assert hits[0].id == allowed
    assert [id for id, _ in hits[0].similar] == [not_allowed]


def test_feedback_changes_confidence_and_forget_deletes(memory):
    pattern_id = memory.learn("cats purr", [1.0, 0.0])
    assert memory.feedback(pattern_id) == pytest.approx(0.55)
    assert memory.feedback(pattern_id, False) == pytest.approx(0.52)
    memory.forget(pattern_id)
    assert memory.recall([1.0, 0.0]) == []
    for call in (memory.forget, memory.feedback):
        with pytest.raises(LookupError) as caught:
            call(pattern_id)
        assert isinstance(caught.value, bizra.NotFound)
    with pytest.raises(bizra.InvalidInput):
        memory.forget("pat_")


def test_invalid_arguments_are_rejected(memory):
    for invalid_call in (
        lambda: memory.learn("", [1.0]),
        lambda: memory.learn("x" * 40_000, [1.0]),
        lambda: memory.learn("x", []),
        lambda: memory.learn("x", [0.0, 0.0]),
        lambda: memory.learn("x", [float("nan")]),
        lambda: memory.learn("x", [1.0], [""]),
        lambda: memory.recall([1.0], 0),
        lambda: memory.recall([1.0], 101),
        lambda: memory.recall([1.0], min_similarity=2.0),
        lambda: bizra.PatternMemory("a b"),
    ):
        with pytest.raises(bizra.InvalidInput):
            invalid_call()
    assert memory.pattern_count() == 0


def test_learn_and_recall_are_thread_safe(memory):
    def work(name):
        for number in range(50):
            memory.learn(f"{name} {number}", [1.0, float(name), float(number)])
            assert memory.recall([1.0, float(name), float(number)], 1)

    threads = [threading.Thread(target=work, args=(name,)) for name in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert 0 < memory.pattern_count() <= 200
