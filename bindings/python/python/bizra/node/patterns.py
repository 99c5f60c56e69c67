"""Pattern memory API of the embedded node: storage, semantic search and feedback."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Dict, List, NamedTuple, Optional, Sequence

from bizra import _native
from bizra._errors import NotFound, Unavailable
from bizra.node.call import Api, answer, segment, time_left
from bizra.node.types import from_json, number, vector


class Embedder(NamedTuple):
    """Identifies an embedding model. Embeddings of different embedders are never compared."""

    #: Embedder name.
    name: str
    #: Embedder version; different versions produce different embeddings.
    version: int
    #: Embedding dimension.
    dimension: int


class Similar(NamedTuple):
    """A near-duplicate of another pattern. It may state the opposite in nearly the same words."""

    #: Pattern id.
    id: str
    #: Cosine similarity of the two embeddings, at least 0.9.
    similarity: float


class SignedFeedback(NamedTuple):
    """Signature that authenticates feedback."""

    #: Public key of the signer, 64 hex digits.
    public_key: str
    #: Sequence number, greater than that of the key's previous feedback on the pattern.
    number: int
    #: 128 hex digits.
    signature: str


@dataclass(frozen=True)
class Lesson:
    """A pattern to be learned."""

    #: Pattern text, 1 byte to 32 KiB.
    content: str
    #: Up to 16 tags of 1 to 64 characters.
    tags: Sequence[str] = ()
    #: Source name: 1 to 128 letters, digits, ``.``, ``_``, ``:`` and ``-``.
    source: str = "local"
    #: Embedding computed by ``embedder``; without it the node embeds the content.
    embedding: Optional[Sequence[float]] = None
    #: Embedder that produced ``embedding``.
    embedder: Optional[Embedder] = None


@dataclass(frozen=True)
class Learned:
    """Result of learning one pattern."""

    #: new, known, merged (another source submitted the same pattern) or refused.
    outcome: str
    #: Pattern id, ``pat_`` and 32 hex digits; None if it was refused.
    id: Optional[str] = None
    #: Near-duplicates, most similar first.
    similar: Sequence[Similar] = ()
    #: Confidence in the pattern, 0 to 1.
    confidence: Optional[float] = None
    #: Number of sources that have submitted it.
    evidence: Optional[int] = None
    #: Ids of the patterns evicted to make room for it.
    evicted: Sequence[str] = ()
    #: Reason why it was refused, or None.
    error: Optional[str] = None


@dataclass(frozen=True)
class Pattern:
    """A pattern stored by a node."""

    #: Digest of the content, tags and embedder: ``pat_`` and 32 hex digits.
    id: str
    #: Pattern text; None if the call does not load it.
    content: Optional[str]
    #: Tags of the pattern.
    tags: List[str]
    #: Source that first submitted it.
    source: str
    #: Embedder that produced its embedding.
    embedder: Embedder
    #: Current confidence, 0 to 1.
    confidence: float
    #: Number of sources that submitted it.
    evidence: int
    #: Count of positive feedback.
    positive: int
    #: Count of negative feedback.
    negative: int
    #: Count of signed positive feedback.
    signed_positive: int
    #: Number of distinct keys that signed positive feedback.
    signers: int
    #: Number of times it was recalled, resubmitted or given feedback.
    uses: int
    #: Seconds since it was learned.
    age_seconds: int
    #: Whether it is protected from eviction.
    pinned: bool
    #: Whether it qualifies to be proposed for elevation.
    candidate: bool
    #: Whether consensus has elevated it.
    is_elevated: bool
    #: The elevating decision: proposal_id, height, mode, validators; None without one.
    elevation: Optional[Dict[str, Any]]
    #: Cosine similarity to the query, -1 to 1; None outside of search results.
    similarity: Optional[float] = None
    #: Near-duplicates among the search results and a few runners-up.
    similar: Sequence[Similar] = ()


def _parse_similar(data: Dict[str, Any]) -> List[Similar]:
    return [Similar(**it) for it in data.get("similar", ())]


def _parse_learned(data: Dict[str, Any]) -> Learned:
    return from_json(Learned, data, similar=_parse_similar(data))


def _pattern(data: Dict[str, Any]) -> Pattern:
    return from_json(
        Pattern, data, embedder=Embedder(**data["embedder"]), similar=_parse_similar(data)
    )


class Patterns:
    """Pattern memory: stores texts, searches them semantically, and evicts unused ones.

    Patterns can be proposed for elevation, which is approval by consensus. Additions, feedback and
    deletions are persisted before the call returns. Every method waits at most ``timeout`` seconds,
    by default ``http.request_seconds`` (30). Raises :class:`bizra.InvalidInput` for an invalid
    argument and :class:`bizra.NotFound` for an unknown pattern.
    """

    def __init__(self, node: _native.NodePort) -> None:
        self._api = Api(node)

    def learn(
        self,
        content: str,
        tags: Sequence[str] = (),
        source: str = "local",
        *,
        embedding: Optional[Sequence[float]] = None,
        embedder: Optional[Embedder] = None,
        timeout: Optional[float] = None,
    ) -> Learned:
        """Stores a pattern. The same text is the same pattern; any other text is a separate one.

        The result lists near-duplicates, which may agree with the text or contradict it.

        Raises :class:`bizra.Unavailable` with the code ``PATTERNS_FULL`` if the memory is full and
        nothing can be evicted.
        """
        lesson = Lesson(content, tags, source, embedding, embedder)
        return _single(self.learn_many([lesson], timeout=timeout))

    async def alearn(
        self,
        content: str,
        tags: Sequence[str] = (),
        source: str = "local",
        *,
        embedding: Optional[Sequence[float]] = None,
        embedder: Optional[Embedder] = None,
        timeout: Optional[float] = None,
    ) -> Learned:
        """Async version of :meth:`learn`."""
        lesson = Lesson(content, tags, source, embedding, embedder)
        return _single(await self.alearn_many([lesson], timeout=timeout))

    def learn_many(
        self, lessons: Sequence[Lesson], *, timeout: Optional[float] = None
    ) -> List[Learned]:
        """Stores up to 256 patterns with one message and one write.

        A pattern that does not fit is refused individually. An invalid one fails the whole batch
        with :class:`bizra.InvalidInput`.
        """
        patterns = [_lesson_body(lesson) for lesson in lessons]
        if not patterns:
            return []
        call = self._api.post("patterns/batch", timeout, patterns=patterns)
        return [_parse_learned(it) for it in call.wait()["results"]]

    async def alearn_many(
        self, lessons: Sequence[Lesson], *, timeout: Optional[float] = None
    ) -> List[Learned]:
        """Async version of :meth:`learn_many`."""
        patterns = [_lesson_body(lesson) for lesson in lessons]
        if not patterns:
            return []
        call = self._api.post("patterns/batch", timeout, patterns=patterns)
        return [_parse_learned(it) for it in (await answer(call))["results"]]

    def recall(
        self,
        text: Optional[str] = None,
        limit: int = 10,
        *,
        embedding: Optional[Sequence[float]] = None,
        embedder: Optional[Embedder] = None,
        min_similarity: Optional[float] = None,
        tags: Sequence[str] = (),
        source: Optional[str] = None,
        elevated: Optional[bool] = None,
        timeout: Optional[float] = None,
    ) -> List[Pattern]:
        """Returns the patterns most similar to a text, or to an embedding with its embedder.

        Results are sorted best first. ``limit`` is 1 to 100; ``min_similarity`` is -1 to 1, by
        default 0.5. ``tags`` (all must match), ``source`` and ``elevated`` are optional filters.
        """
        body = _recall_body(
            text, limit, embedding, embedder, min_similarity, tags, source, elevated
        )
        call = self._api.post("patterns/recall", timeout, **body)
        return [_pattern(it) for it in call.wait()["patterns"]]

    async def arecall(
        self,
        text: Optional[str] = None,
        limit: int = 10,
        *,
        embedding: Optional[Sequence[float]] = None,
        embedder: Optional[Embedder] = None,
        min_similarity: Optional[float] = None,
        tags: Sequence[str] = (),
        source: Optional[str] = None,
        elevated: Optional[bool] = None,
        timeout: Optional[float] = None,
    ) -> List[Pattern]:
        """Async version of :meth:`recall`."""
        body = _recall_body(
            text, limit, embedding, embedder, min_similarity, tags, source, elevated
        )
        call = self._api.post("patterns/recall", timeout, **body)
        return [_pattern(it) for it in (await answer(call))["patterns"]]

    def get(self, id: str, *, timeout: Optional[float] = None) -> Optional[Pattern]:
        """Returns the pattern with this id, or None if it is not stored."""
        with suppress(NotFound):
            return _pattern(self._api.get(_path(id), timeout).wait())
        return None

    async def aget(self, id: str, *, timeout: Optional[float] = None) -> Optional[Pattern]:
        """Async version of :meth:`get`."""
        with suppress(NotFound):
            return _pattern(await answer(self._api.get(_path(id), timeout)))
        return None

    def list(
        self,
        limit: int = 50,
        *,
        after: Optional[str] = None,
        timeout: Optional[float] = None,
    ) -> List[Pattern]:
        """Lists the patterns, newest first.

        ``limit`` is 1 to 100 entries; ``after`` is the id of the last entry of the previous page.
        """
        call = self._api.page("patterns", timeout, limit, after=after)
        return [_pattern(it) for it in call.wait()["patterns"]]

    async def alist(
        self,
        limit: int = 50,
        *,
        after: Optional[str] = None,
        timeout: Optional[float] = None,
    ) -> List[Pattern]:
        """Async version of :meth:`list`."""
        call = self._api.page("patterns", timeout, limit, after=after)
        return [_pattern(it) for it in (await answer(call))["patterns"]]

    def stats(self, *, timeout: Optional[float] = None) -> Dict[str, Any]:
        """Returns usage and limits: patterns, bytes, sources, elevated, embedders."""
        return _stats(self._api.get("patterns/stats", timeout).wait())

    async def astats(self, *, timeout: Optional[float] = None) -> Dict[str, Any]:
        """Async version of :meth:`stats`."""
        return _stats(await answer(self._api.get("patterns/stats", timeout)))

    def sign_feedback(
        self, id: str, positive: bool, *, timeout: Optional[float] = None
    ) -> SignedFeedback:
        """Signs feedback with the node's key, for submission to this or any other node."""
        call = self._api.post(_path(id, "/feedback/sign"), timeout, positive=positive)
        return SignedFeedback(**call.wait()["signed"])

    async def asign_feedback(
        self, id: str, positive: bool, *, timeout: Optional[float] = None
    ) -> SignedFeedback:
        """Async version of :meth:`sign_feedback`."""
        call = self._api.post(_path(id, "/feedback/sign"), timeout, positive=positive)
        return SignedFeedback(**(await answer(call))["signed"])

    def feedback(
        self,
        id: str,
        positive: bool,
        signed: Optional[SignedFeedback] = None,
        *,
        timeout: Optional[float] = None,
    ) -> Pattern:
        """Records positive (confidence +0.05) or negative (confidence -0.03) feedback.

        Only ``signed`` feedback counts towards elevation, and it counts once however often it is
        submitted. An invalid signature raises :class:`bizra.Forbidden`. Unsigned feedback is not
        retried if the actor crashes.
        """
        body = {"positive": positive, "signed": signed and SignedFeedback(*signed)._asdict()}
        call = self._api.post(_path(id, "/feedback"), timeout, **body)
        return _pattern(call.wait()["pattern"])

    async def afeedback(
        self,
        id: str,
        positive: bool,
        signed: Optional[SignedFeedback] = None,
        *,
        timeout: Optional[float] = None,
    ) -> Pattern:
        """Async version of :meth:`feedback`."""
        body = {"positive": positive, "signed": signed and SignedFeedback(*signed)._asdict()}
        call = self._api.post(_path(id, "/feedback"), timeout, **body)
        return _pattern((await answer(call))["pattern"])

    def pin(self, id: str, pinned: bool = True, *, timeout: Optional[float] = None) -> Pattern:
        """Pins a pattern, which protects it from eviction, or unpins it."""
        return _pattern(self._api.post(_path(id, "/pin" if pinned else "/unpin"), timeout).wait())

    async def apin(
        self, id: str, pinned: bool = True, *, timeout: Optional[float] = None
    ) -> Pattern:
        """Async version of :meth:`pin`."""
        call = self._api.post(_path(id, "/pin" if pinned else "/unpin"), timeout)
        return _pattern(await answer(call))

    def forget(self, id: str, *, timeout: Optional[float] = None) -> None:
        """Deletes a pattern and all associated data. Not retried if the actor crashes."""
        self._api.delete(_path(id), timeout).wait()

    async def aforget(self, id: str, *, timeout: Optional[float] = None) -> None:
        """Async version of :meth:`forget`."""
        await answer(self._api.delete(_path(id), timeout))

    def elevate(self, id: str, *, timeout: Optional[float] = None) -> Pattern:
        """Proposes a candidate pattern for elevation by consensus.

        A candidate has a confidence of 0.95 and nine signed positive feedbacks from three keys.
        Raises :class:`bizra.InvalidInput` with the code ``NOT_A_CANDIDATE`` for any other pattern,
        and :class:`bizra.GateRejected` if the gates reject it.
        """
        remaining = time_left(timeout)
        self._api.post(_path(id, "/elevate"), timeout).wait()
        return _pattern({**self._api.get(_path(id), remaining()).wait(), "content": None})

    async def aelevate(self, id: str, *, timeout: Optional[float] = None) -> Pattern:
        """Async version of :meth:`elevate`."""
        remaining = time_left(timeout)
        await answer(self._api.post(_path(id, "/elevate"), timeout))
        return _pattern({**await answer(self._api.get(_path(id), remaining())), "content": None})


def _path(id: str, action: str = "") -> str:
    return f"patterns/{segment(id)}{action}"


def _embedding_fields(
    embedding: Optional[Sequence[float]], embedder: Optional[Embedder]
) -> Dict[str, Any]:
    return {
        "embedding": None if embedding is None else vector("embedding", embedding),
        "embedder": None if embedder is None else Embedder(*embedder)._asdict(),
    }


def _lesson_body(lesson: Lesson) -> Dict[str, Any]:
    fields = _embedding_fields(lesson.embedding, lesson.embedder)
    return {"content": lesson.content, "tags": [*lesson.tags], "source": lesson.source, **fields}


def _recall_body(
    text: Optional[str],
    limit: int,
    embedding: Optional[Sequence[float]],
    embedder: Optional[Embedder],
    min_similarity: Optional[float],
    tags: Sequence[str],
    source: Optional[str],
    elevated: Optional[bool],
) -> Dict[str, Any]:
    return {
        "query": text,
        **_embedding_fields(embedding, embedder),
        "limit": limit,
        "min_similarity": None if min_similarity is None else number(min_similarity),
        "tags": list(tags),
        "source": source,
        "elevated": elevated,
    }


def _single(learned: List[Learned]) -> Learned:
    result = learned[0]
    if result.outcome == "refused":
        raise Unavailable(result.error or "", "PATTERNS_FULL")
    return result


def _stats(stats: Dict[str, Any]) -> Dict[str, Any]:
    counts = [{**it, "embedder": list(Embedder(**it["embedder"]))} for it in stats["embedders"]]
    return {**stats, "embedders": counts}
