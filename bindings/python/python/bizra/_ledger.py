"""The experience ledger."""

from __future__ import annotations

import heapq
import json
import math
import threading
import time
from collections import deque
from typing import Any, Deque, Dict, FrozenSet, List, NamedTuple, Optional, Sequence, Tuple

from bizra._errors import InvalidInput
from bizra._native import domain_separated_digest

#: Predecessor of the first chain hash.
_GENESIS = "genesis"

#: Maximum number of stored episodes.
_EPISODES_MAX = 10_000

#: Maximum size of one episode as JSON, in characters.
_EPISODE_CHARS_MAX = 64 * 1024

#: Maximum embedding dimension: more than any embedder in use produces.
_EMBEDDING_MAX = 4096


class _Episode(NamedTuple):
    #: The hashed fields.
    record: Dict[str, Any]
    words: FrozenSet[str]
    #: L2-normalized, or None.
    embedding: Optional[List[float]]
    episode_hash: str
    chain_hash: str


class ExperienceLedger:
    """In-memory, hash-chained log of the latest 10,000 episodes. Thread-safe.

    When it is full, the oldest quarter is evicted, and the chain is verified from that point on.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._episodes: Deque[_Episode] = deque()
        #: Chain hash that precedes the oldest stored episode.
        self._base = _GENESIS
        self._next_sequence = 0
        self._evictions = 0

    def commit(
        self,
        context: str,
        graph_hash: str,
        graph_node_count: int,
        actions: Sequence[Tuple[str, str, bool, int]],
        snr_score: float,
        ihsan_score: float,
        snr_ok: bool,
        context_embedding: Optional[Sequence[float]] = None,
        response_summary: Optional[str] = None,
        *,
        timestamp_secs: Optional[int] = None,
    ) -> str:
        """Appends an episode and returns its hash, 64 hex digits.

        ``actions`` are tuples (type, description, succeeded, duration in microseconds). Scores are
        0 to 1. The embedding has up to 4,096 finite numbers, not all zero; the other fields total
        at most 64 KiB. The hash covers everything but the embedding. ``timestamp_secs`` is in Unix
        seconds, by default the current time. Raises InvalidInput.
        """
        for name, score in (("snr_score", snr_score), ("ihsan_score", ihsan_score)):
            if not 0 <= score <= 1:
                raise InvalidInput(f"{name} must be 0 to 1, got {score}")
        embedding = None if context_embedding is None else _l2_normalize(context_embedding)
        record: Dict[str, Any] = {
            "timestamp_secs": int(time.time()) if timestamp_secs is None else timestamp_secs,
            "context": context,
            "graph_hash": graph_hash,
            "graph_node_count": graph_node_count,
            "actions": [list(action) for action in actions],
            "snr_score": snr_score,
            "ihsan_score": ihsan_score,
            "snr_ok": snr_ok,
        }
        if response_summary is not None:
            record["response_summary"] = response_summary
        if len(json.dumps(record)) > _EPISODE_CHARS_MAX:
            raise InvalidInput(f"an episode may have at most {_EPISODE_CHARS_MAX} characters")
        words = _words(context)
        with self._lock:
            if len(self._episodes) == _EPISODES_MAX:
                self._evict_oldest()
            record["sequence"] = self._next_sequence
            episode_hash = _hash(record)
            chain_hash = _chain_hash(self.chain_head, episode_hash)
            self._episodes.append(_Episode(record, words, embedding, episode_hash, chain_hash))
            self._next_sequence += 1
        return episode_hash

    def _evict_oldest(self) -> None:
        for _ in range(_EPISODES_MAX // 4):
            self._base = self._episodes.popleft().chain_hash
        self._evictions += 1

    def retrieve(
        self, query_text: str, top_k: int = 5, query_embedding: Optional[Sequence[float]] = None
    ) -> List[Dict[str, Any]]:
        """Returns up to ``top_k`` episodes, best first.

        The ranking combines recency (half-life 693 s), importance (the product of both scores) and
        similarity: cosine if both embeddings have the same dimension, otherwise the overlap of
        words with three or more characters.

        Returns dictionaries: sequence, timestamp_secs, context, graph_hash, graph_node_count,
        snr_score, ihsan_score, snr_ok, episode_hash, chain_hash, and response_summary if there is one.
        """
        if top_k < 1:
            raise InvalidInput(f"top_k must be at least 1, got {top_k}")
        embedding = None if query_embedding is None else _l2_normalize(query_embedding)
        words, now = _words(query_text), time.time()

        def rank(episode: _Episode) -> Tuple[float, int]:
            record = episode.record
            if embedding and episode.embedding and len(embedding) == len(episode.embedding):
                similarity = max(0.0, sum(a * b for a, b in zip(embedding, episode.embedding)))
            else:
                similarity = len(words & episode.words) / max(1, len(words | episode.words))
            recency = math.exp(-0.001 * max(0.0, now - record["timestamp_secs"]))
            importance = record["snr_score"] * record["ihsan_score"]
            return 0.3 * recency + 0.3 * importance + 0.4 * similarity, record["sequence"]

        with self._lock:
            episodes = list(self._episodes)
        return [
            {
                **{key: value for key, value in match.record.items() if key != "actions"},
                "episode_hash": match.episode_hash,
                "chain_hash": match.chain_hash,
            }
            for match in heapq.nlargest(top_k, episodes, key=rank)
        ]

    def verify_chain_integrity(self) -> bool:
        """Recomputes every hash; returns False if anything was modified."""
        with self._lock:
            previous_hash, episodes = self._base, list(self._episodes)
        for episode in episodes:
            if episode.episode_hash != _hash(episode.record):
                return False
            if episode.chain_hash != _chain_hash(previous_hash, episode.episode_hash):
                return False
            previous_hash = episode.chain_hash
        return True

    @property
    def chain_head(self) -> str:
        """Latest chain hash, 64 hex digits; "genesis" if the ledger is empty."""
        return self._episodes[-1].chain_hash if self._episodes else self._base

    @property
    def next_sequence(self) -> int:
        """Sequence number of the next episode."""
        return self._next_sequence

    @property
    def distillation_count(self) -> int:
        """Number of times that old episodes were evicted."""
        return self._evictions

    def __len__(self) -> int:
        return len(self._episodes)

    def __bool__(self) -> bool:
        """Always true, even when empty."""
        return True

    def __repr__(self) -> str:
        return f"ExperienceLedger(episodes={len(self)}, chain_head='{self.chain_head[:8]}')"


# The public module path.
ExperienceLedger.__module__ = "bizra"


def _hash(record: Dict[str, Any]) -> str:
    return domain_separated_digest(json.dumps(record, sort_keys=True))


def _chain_hash(previous_hash: str, episode_hash: str) -> str:
    return domain_separated_digest(f"{previous_hash}:{episode_hash}")


def _words(text: str) -> FrozenSet[str]:
    return frozenset(word.lower() for word in text.split() if len(word) >= 3)


def _l2_normalize(embedding: Sequence[float]) -> List[float]:
    length = math.sqrt(sum(number * number for number in embedding))
    if not (0 < length < math.inf and len(embedding) <= _EMBEDDING_MAX):
        raise InvalidInput(
            f"an embedding must have 1 to {_EMBEDDING_MAX} finite numbers that are not all zero"
        )
    return [number / length for number in embedding]
