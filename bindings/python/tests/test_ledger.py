"""The experience ledger: retrieval, and hash chain integrity before and after eviction."""

import re
import threading

import pytest

import bizra

def commit(ledger, context="something", snr=0.9, **options):
    return ledger.commit(context, "", 0, [], snr, 0.96, True, **options)


def test_tampered_episode_is_detected():
    ledger = bizra.ExperienceLedger()
    assert (ledger.chain_head, ledger.next_sequence, len(ledger)) == ("genesis", 0, 0)
    assert ledger, "an empty ledger must be truthy"
    hashes = [commit(ledger, "\u0633\u064a\u0627\u0642", timestamp_secs=7) for _ in range(3)]
    assert len(set(hashes)) == 3, "the hash must cover the sequence number"
    assert re.fullmatch("[0-9a-f]{64}", ledger.chain_head)
    assert repr(ledger) == f"ExperienceLedger(episodes=3, chain_head='{ledger.chain_head[:8]}')"
    assert ledger.verify_chain_integrity()
    ledger._episodes[1].record["snr_score"] = 1.0
    assert not ledger.verify_chain_integrity()


def test_committed_episodes_are_retrieved():
    ledger = bizra.ExperienceLedger()
    commit(ledger, "the cat sat on the mat", context_embedding=[1.0, 0.0], response_summary="cat")
    commit(ledger, "a dog in the fog", context_embedding=[0.0, 1.0])
    first, second = ledger.retrieve("cat mat", 2)
    assert (first["context"], first["response_summary"]) == ("the cat sat on the mat", "cat")
    assert "response_summary" not in second
    assert set(second) == {
        "sequence", "timestamp_secs", "context", "graph_hash", "graph_node_count",
        "snr_score", "ihsan_score", "snr_ok", "episode_hash", "chain_hash",
    }
    assert ledger.retrieve("cat", 1, [0.0, 1.0])[0]["context"] == "a dog in the fog"
    assert ledger.retrieve("anything")[0]["sequence"] in (0, 1)


def test_a_full_ledger_still_verifies():
    ledger = bizra.ExperienceLedger()
    for number in range(10_002):
        commit(ledger, f"number {number}", snr=(number % 7) / 7)
    assert ledger.distillation_count == 1
    assert len(ledger) == 7_502
    assert ledger.next_sequence == 10_002
    assert ledger.verify_chain_integrity()
    assert ledger.retrieve("number 10001", 1)[0]["sequence"] == 10_001


def test_invalid_arguments_are_rejected():
    ledger = bizra.ExperienceLedger()
    for invalid_call in (
        lambda: commit(ledger, snr=1.5),
        lambda: commit(ledger, "x" * 70_000),
        lambda: commit(ledger, context_embedding=[]),
        lambda: commit(ledger, context_embedding=[float("nan")]),
        lambda: ledger.retrieve("x", 0),
        lambda: ledger.retrieve("x", 1, [0.0]),
    ):
        with pytest.raises(bizra.InvalidInput):
            invalid_call()
    assert ledger.next_sequence == 0


def test_concurrent_commits_form_one_chain():
    ledger = bizra.ExperienceLedger()
    threads = [
        threading.Thread(target=lambda: [commit(ledger) for _ in range(200)]) for _ in range(8)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert ledger.next_sequence == 1600
    assert ledger.verify_chain_integrity()
