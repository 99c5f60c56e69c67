"""Type stubs of the native module. See ``help(bizra)`` for the full documentation."""

import asyncio
import os
from pathlib import Path
from typing import (
    Any,
    Callable,
    Dict,
    Generic,
    Iterable,
    Iterator,
    List,
    Optional,
    Sequence,
    Tuple,
    TypeVar,
    Union,
)

from typing_extensions import Buffer, Self, final

__all__ = [
    "Call",
    "Constitution",
    "EnvelopesPort",
    "GateChain",
    "GateReceipt",
    "GateResult",
    "GatesPort",
    "IHSAN_THRESHOLD",
    "IdentityPort",
    "InferencePort",
    "ModelSelector",
    "ModelTier",
    "NodeId",
    "NodeIdentity",
    "NodePort",
    "PCIEnvelope",
    "PatternMemory",
    "PatternSearchResult",
    "PreferenceTracker",
    "SNR_THRESHOLD",
    "StreamPort",
    "TaskComplexity",
    "Verification",
    "__version__",
    "domain_separated_digest",
    "get_ihsan_threshold",
    "get_snr_threshold",
    "run_engine",
    "start_node",
    "stop_all",
]

_T = TypeVar("_T")

# Any bytes-like object, or a str as UTF-8.
_Data = Union[Buffer, str]
_Json = Union[None, bool, int, float, str, bytes, Sequence[Any], Dict[str, Any]]

__version__: str
IHSAN_THRESHOLD: float
SNR_THRESHOLD: float

def get_ihsan_threshold() -> float:
    """Returns the minimum Ihsan (quality) score that the built-in constitution accepts, 0 to 1."""

def get_snr_threshold() -> float:
    """Returns the minimum signal-to-noise score that passes the built-in constitution, 0 to 1."""

def domain_separated_digest(message: _Data) -> str:
    """Returns BLAKE3 over ``bizra-pci-v1:`` and the message: 64 lower-case hex digits."""

@final
class NodeId:
    """The id of a node: the first 16 bytes of its public key, as 32 lower-case hex digits."""

    def __new__(cls, id: str) -> Self: ...
    @property
    def id(self) -> str:
        """Full id, 32 hex digits."""

    def __eq__(self, value: object, /) -> bool: ...
    def __ne__(self, value: object, /) -> bool: ...
    def __lt__(self, value: NodeId, /) -> bool: ...
    def __le__(self, value: NodeId, /) -> bool: ...
    def __gt__(self, value: NodeId, /) -> bool: ...
    def __ge__(self, value: NodeId, /) -> bool: ...
    def __hash__(self) -> int: ...
    def __getnewargs__(self) -> Tuple[str]: ...

@final
class NodeIdentity:
    """Standalone Ed25519 key pair, held only in this process."""

    def __new__(cls) -> Self: ...
    @staticmethod
    def from_secret(secret: _Data) -> NodeIdentity:
        """Creates an identity from a 32-byte secret key. Raises InvalidInput for any other length.
        """

    @staticmethod
    def load(path: Union[str, os.PathLike[str]]) -> NodeIdentity:
        """Loads an identity from a file that no other user can read."""

    def save(self, path: Union[str, os.PathLike[str]]) -> None:
        """Writes the secret key to a new file with mode 0600. Never overwrites an existing file."""

    @property
    def node_id(self) -> NodeId:
        """Node id derived from the public key."""

    @property
    def public_key(self) -> str:
        """The public key, 64 lower-case hex digits."""

    def sign(self, message: _Data) -> str:
        """Signs a message and returns the signature as 128 lower-case hex digits."""

    @staticmethod
    def verify(message: _Data, signature: str, public_key: str) -> bool:
        """Whether the signature is valid. Strict, and never raises for malformed hex."""

    def secret_bytes(self) -> bytes:
        """Returns the 32-byte secret key. Python does not zeroize it; the caller must protect it.
        """

    def __eq__(self, value: object, /) -> bool: ...
    def __ne__(self, value: object, /) -> bool: ...
    def __hash__(self) -> int: ...
    def __copy__(self) -> NodeIdentity: ...
    def __deepcopy__(self, _memo: Any) -> NodeIdentity: ...
    def __reduce__(self) -> Any: ...

@final
class Constitution:
    """Policy document with thresholds, rules and gate enforcement modes, identified by its digest.
    """

    def __new__(cls, text: Optional[str] = None) -> Self: ...
    @property
    def ihsan_threshold(self) -> float:
        """Minimum Ihsan (quality) score that content needs to pass, 0 to 1."""

    @property
    def snr_threshold(self) -> float:
        """Minimum signal-to-noise score (substance versus filler) that a text needs, 0 to 1."""

    @property
    def harm_ceiling(self) -> float:
        """Highest harm score (secrets, personal data, prompt injection) that content may have and
        still pass, 0 to 1.
        """

    @property
    def text(self) -> str:
        """TOML source of the constitution."""

    @property
    def version(self) -> str:
        """Version of the constitution, such as "1.0.0"."""

    @property
    def digest(self) -> str:
        """Digest that identifies this constitution in signed records: a domain-separated hash of
        its canonical form, 64 hex digits.
        """

    @property
    def rules(self) -> List[Dict[str, Any]]:
        """Rules in document order, as dictionaries with id, name, target, metric, comparator,
        threshold, enforcement and penalty.
        """

    def check_ihsan(self, score: float) -> bool:
        """Whether a score reaches the Ihsan (quality) threshold; False for an invalid score (NaN,
        or outside 0 to 1).
        """

    def check_snr(self, score: float) -> bool:
        """Whether a score reaches the signal-to-noise (SNR) threshold; False for an invalid score
        (NaN, or outside 0 to 1).
        """

    def check(
        self,
        ihsan_score: Optional[float] = None,
        snr_score: Optional[float] = None,
        has_signature: bool = False,
        has_provenance: bool = False,
    ) -> Dict[str, Any]:
        """Checks the given scores and envelope properties against the constitution's rules for
        outputs and envelopes.
        """

    def __eq__(self, value: object, /) -> bool: ...
    def __ne__(self, value: object, /) -> bool: ...
    def __hash__(self) -> int: ...
    def __getnewargs__(self) -> Tuple[Optional[str]]: ...

@final
class PCIEnvelope:
    """Signed envelope (format "2.0"): a payload, its hash, and a header that anybody can verify."""

    @staticmethod
    def create(
        identity: NodeIdentity,
        payload: _Json,
        ttl: int = 3600,
        provenance: Optional[Iterable[Union[PCIEnvelope, Tuple[str, str]]]] = None,
        *,
        audience: Union[NodeId, str, None] = None,
        constitution: Optional[Constitution] = None,
    ) -> PCIEnvelope:
        """Creates an envelope signed by ``identity``. ``payload`` is JSON text or any
        JSON-serializable object. ``ttl`` is the validity period, 1 to 3600 seconds.
        """

    @staticmethod
    def from_json(data: Union[str, bytes, Dict[str, Any]]) -> PCIEnvelope:
        """Parses an envelope from JSON text, bytes or a dictionary, without verifying it."""

    def verify(
        self,
        *,
        now: Optional[float] = None,
        audience: Union[NodeId, str, None] = None,
        fresh: bool = True,
    ) -> Verification:
        """Verifies the envelope; ``now`` is in Unix seconds. ``fresh=False`` ignores its TTL."""

    @staticmethod
    def verify_json(
        data: _Data,
        *,
        now: Optional[float] = None,
        audience: Union[NodeId, str, None] = None,
        fresh: bool = True,
    ) -> Verification:
        """Verifies an envelope given as JSON bytes, with the same checks as verify(). Also accepts
        an object with an "envelope" field, whose other fields must then match the signed payload.
        Never raises for bad data.
        """

    def to_json(self) -> str:
        """Returns the envelope as single-line JSON."""

    def to_dict(self) -> Dict[str, Any]:
        """Returns the envelope as a dictionary."""

    @property
    def id(self) -> str:
        """Envelope id: ``pci_`` and 32 hex digits. Also the nonce against replay attacks."""

    @property
    def version(self) -> str:
        """Format version, "2.0"."""

    @property
    def sender(self) -> NodeId:
        """Node id of the claimed sender."""

    @property
    def public_key(self) -> str:
        """Public key of the signer, 64 hex digits."""

    @property
    def timestamp(self) -> str:
        """Creation time, RFC 3339 in UTC."""

    @property
    def ttl(self) -> int:
        """Validity period in seconds, counted from the timestamp."""

    @property
    def audience(self) -> Optional[NodeId]:
        """Id of the only node that may accept the envelope, or None if any node may."""

    @property
    def content_hash(self) -> str:
        """The domain-separated digest of the payload's canonical form (RFC 8785), 64 hex digits."""

    @property
    def provenance(self) -> List[Tuple[str, str]]:
        """Earlier envelopes that this one was derived from, as pairs of id and content hash."""

    @property
    def constitution(self) -> str:
        """Digest of the constitution (gate policy) in force when the envelope was created, 64 hex
        digits.
        """

    @property
    def gates(self) -> Optional[Dict[str, Any]]:
        """Results of the gates (content checks) that ran on the payload, as a dictionary; None if
        none ran.
        """

    @property
    def payload(self) -> Optional[str]:
        """The payload in canonical JSON; None if it was stripped, leaving only its hash."""

    @property
    def signature(self) -> str:
        """Ed25519 signature of the envelope, 128 hex digits."""

    def __eq__(self, value: object, /) -> bool: ...
    def __ne__(self, value: object, /) -> bool: ...
    def __hash__(self) -> int: ...
    def __reduce__(self) -> Tuple[Any, Tuple[str]]: ...
    @staticmethod
    def _from_pickle(json: str) -> PCIEnvelope: ...

@final
class Verification:
    """Result of verifying an envelope. Truthy if the envelope is valid."""

    @property
    def valid(self) -> bool:
        """Whether every check passed."""

    @property
    def code(self) -> Optional[str]:
        """The reject code of the check that failed, such as "RejectExpired"; None when valid."""

    @property
    def error(self) -> Optional[str]:
        """Reason why the envelope is invalid; None when valid."""

    @property
    def checks(self) -> List[Tuple[str, bool, Optional[str]]]:
        """The checks in order, up to the first that failed: (name, passed, detail or None)."""

    def to_dict(self) -> Dict[str, Any]:
        """Returns the report as a dictionary, in the format of the HTTP API."""

    def __bool__(self) -> bool: ...

@final
class GateResult(Sequence[Any]):
    """Result of a single gate. Unpacks and compares as the triple (gate, passed, code)."""

    @property
    def gate(self) -> str:
        """Gate name: Schema, Signature, Rate, Harm, Ihsan, SNR, FATE or Meaning."""

    @property
    def passed(self) -> bool:
        """Whether the content passed this gate."""

    @property
    def code(self) -> str:
        """Result code: "Success", a reject code, or "Unavailable" if a non-blocking gate had
        nothing to evaluate.
        """

    @property
    def score(self) -> Optional[float]:
        """Score that the gate evaluated, 0 to 1; None if the gate had no score."""

    @property
    def threshold(self) -> Optional[float]:
        """Threshold that the score is compared with, 0 to 1; None for a gate without a score."""

    @property
    def source(self) -> str:
        """Origin of the score: "measured" from the content, "attested" by a third party, "claimed"
        by the caller, or "unavailable".
        """

    @property
    def enforcement(self) -> str:
        """Effect of failing this gate: "strict" rejects, "advisory" warns, and "monitoring" only
        counts.
        """

    @property
    def evidence(self) -> Union[Dict[str, Any], str, None]:
        """Evidence for the verdict: a dictionary, a string, or None. Never includes the content."""

    def __len__(self) -> int: ...
    def __getitem__(self, key: Any, /) -> Any: ...
    def __iter__(self) -> Iterator[Any]: ...
    def __eq__(self, value: object, /) -> bool: ...
    def __ne__(self, value: object, /) -> bool: ...
    def __hash__(self) -> int: ...

@final
class GateReceipt:
    """Record of one run of the gates (content checks). Truthy if no strict (blocking) gate rejected
    the content.
    """

    @property
    def passed(self) -> bool:
        """Whether the content was accepted: no gate in strict (blocking) mode rejected it."""

    @property
    def code(self) -> Optional[str]:
        """Machine-readable code of the gate that rejected the content; None if it passed."""

    @property
    def reason(self) -> Optional[str]:
        """Human-readable rejection reason; None if the content passed."""

    @property
    def warnings(self) -> List[str]:
        """Human-readable warnings from gates in advisory mode, which warn but do not reject."""

    @property
    def profile(self) -> str:
        """Name of the profile (set of gates) that was run, such as "inference-input"."""

    @property
    def results(self) -> List[GateResult]:
        """Result of each gate, in order, up to the first rejection."""

    @property
    def constitution_digest(self) -> str:
        """Digest of the constitution that was applied, 64 hex digits."""

    @property
    def input_hash(self) -> str:
        """Digest of the content that the gates checked, 64 hex digits."""

    def to_dict(self) -> Dict[str, Any]:
        """Returns the receipt as a dictionary, as embedded in an envelope. Excludes the content."""

    def __bool__(self) -> bool: ...

@final
class GateChain:
    """Sequence of gates (content checks) that enforces a constitution (policy document), by default
    the built-in one.
    """

    def __new__(cls, constitution: Optional[Constitution] = None) -> Self: ...
    def verify(
        self,
        content: _Data,
        snr_score: Optional[float] = None,
        ihsan_score: Optional[float] = None,
        *,
        content_type: str = "json",
        profile: str = "check",
        sources: Optional[List[str]] = None,
    ) -> List[GateResult]:
        """Checks content and returns the result of each gate, in order, up to the first rejection.
        """

    def check(
        self,
        content: _Data,
        snr_score: Optional[float] = None,
        ihsan_score: Optional[float] = None,
        *,
        content_type: str = "json",
        profile: str = "check",
        sources: Optional[List[str]] = None,
    ) -> GateReceipt:
        """Like verify(), but returns the full receipt: verdict, rejection reason and findings."""

    @staticmethod
    def all_passed(results: Iterable[Union[GateResult, Tuple[str, bool, str]]]) -> bool:
        """Whether no gate rejected. Ignores advisory failures. False for an empty list."""

@final
class TaskComplexity:
    """Complexity of a prompt, estimated heuristically: simple, medium, complex or expert, in
    ascending order.
    """

    SIMPLE: TaskComplexity
    MEDIUM: TaskComplexity
    COMPLEX: TaskComplexity
    EXPERT: TaskComplexity
    @staticmethod
    def estimate(prompt: str, max_tokens: int = 512) -> TaskComplexity:
        """Estimates the complexity of a prompt whose answer has at most ``max_tokens`` tokens."""

    @property
    def level(self) -> str:
        """Level name, as in the HTTP API: simple, medium, complex or expert."""

    def __eq__(self, value: object, /) -> bool: ...
    def __ne__(self, value: object, /) -> bool: ...
    def __lt__(self, value: TaskComplexity, /) -> bool: ...
    def __le__(self, value: TaskComplexity, /) -> bool: ...
    def __gt__(self, value: TaskComplexity, /) -> bool: ...
    def __ge__(self, value: TaskComplexity, /) -> bool: ...
    def __hash__(self) -> int: ...
    def __reduce__(self) -> Any: ...

@final
class ModelTier:
    """Location where a model runs: "edge" (this node), "local" (a server at this site) or "pool"
    (other nodes).
    """

    def __new__(cls, tier: str) -> Self: ...
    @property
    def name(self) -> str:
        """Tier name in lower case: edge, local or pool."""

    def __eq__(self, value: object, /) -> bool: ...
    def __ne__(self, value: object, /) -> bool: ...
    def __lt__(self, value: ModelTier, /) -> bool: ...
    def __le__(self, value: ModelTier, /) -> bool: ...
    def __gt__(self, value: ModelTier, /) -> bool: ...
    def __ge__(self, value: ModelTier, /) -> bool: ...
    def __hash__(self) -> int: ...
    def __getnewargs__(self) -> Tuple[str]: ...

@final
class ModelSelector:
    """Selector of the backend tier (edge, local or pool) that should serve a prompt."""

    def __new__(cls) -> Self: ...
    def select_tier(self, complexity: TaskComplexity) -> ModelTier:
        """Returns where a prompt of this complexity should run: "edge" (this node) if it is simple
        or medium, "local" (a model server) if complex, and "pool" (other nodes) if expert.
        """

    def choose(
        self,
        prompt: str,
        max_tokens: int = 512,
        *,
        latency_sensitive: bool = False,
        available: Optional[List[ModelTier]] = None,
    ) -> Tuple[ModelTier, str]:
        """Chooses which of the ``available`` backend tiers (edge, local or pool) should answer a
        prompt. Returns the tier and the reason.
        """

# Low-level handles to an embedded node. Internal: bizra.Node wraps them.

@final
class Call(Generic[_T]):
    def wait(self) -> _T: ...
    def done(self) -> bool: ...
    def notify(
        self, event_loop: asyncio.AbstractEventLoop, future: asyncio.Future[None]
    ) -> bool: ...
    def take(self) -> _T: ...
    def cancel(self) -> None: ...

@final
class NodePort:
    @property
    def identity(self) -> IdentityPort: ...
    @property
    def gates(self) -> GatesPort: ...
    @property
    def envelopes(self) -> EnvelopesPort: ...
    @property
    def inference(self) -> InferencePort: ...
    @property
    def data_dir(self) -> Path: ...
    @property
    def is_temporary(self) -> bool: ...
    @property
    def address(self) -> Optional[Tuple[str, int]]: ...
    @property
    def is_running(self) -> bool: ...
    def call(self, method: str, path: str, body: str, timeout: Optional[float]) -> Call[Any]: ...
    def create_key(self, name: str, limits: str) -> Call[Optional[str]]: ...
    def stop(self) -> Call[None]: ...

@final
class IdentityPort:
    def sign(
        self, messages: List[_Data], timeout: Optional[float]
    ) -> Call[List[str]]: ...
    def verify(
        self, claims: Sequence[Tuple[_Data, str, str]], timeout: Optional[float]
    ) -> Call[List[Optional[str]]]: ...

@final
class GatesPort:
    def check(
        self,
        contents: List[_Data],
        snr_score: Union[None, float, Sequence[Optional[float]]],
        ihsan_score: Union[None, float, Sequence[Optional[float]]],
        content_type: str,
        profile: str,
        sources: List[str],
        timeout: Optional[float],
    ) -> Call[List[GateReceipt]]: ...

@final
class EnvelopesPort:
    def create(
        self,
        payload: str,
        ttl: int,
        provenance: List[Tuple[str, str]],
        audience: Optional[str],
        timeout: Optional[float],
    ) -> Call[PCIEnvelope]: ...
    def verify(
        self, envelopes: List[Union[bytes, str]], fresh: bool, timeout: Optional[float]
    ) -> Call[List[Verification]]: ...
    def consume(
        self, envelope: Union[bytes, str], timeout: Optional[float]
    ) -> Call[List[Verification]]: ...
    def get(self, id: str, timeout: Optional[float]) -> Call[Optional[PCIEnvelope]]: ...

@final
class InferencePort:
    def with_key(self, secret: str) -> InferencePort: ...
    def generate(
        self, prompt: Dict[str, Any], timeout: Optional[float]
    ) -> Call[Dict[str, Any]]: ...
    def stream(self, prompt: Dict[str, Any], timeout: Optional[float]) -> StreamPort: ...

@final
class StreamPort:
    def next(self) -> Call[Union[str, Dict[str, Any]]]: ...
    def close(self) -> None: ...

def run_engine(arguments: Sequence[str]) -> int: ...
def start_node(
    values: Optional[str],
    path: Optional[str],
    data_dir: Optional[str],
    http: bool,
    wake: Callable[[List[asyncio.Future[None]]], None],
) -> Call[NodePort]: ...
def stop_all(seconds: float) -> None: ...

@final
class PreferenceTracker:
    """In-memory tracker that learns a user's response preferences from observations."""

    def __new__(cls) -> Self: ...
    def observe(self, pref_type: str, key: Optional[str], value: str) -> None:
        """Records that the user chose a value for a preference."""

    def get_strength(self, pref_type: str, key: Optional[str] = None) -> Optional[str]:
        """Returns the value that the user prefers for this preference type and key, or None if no
        value has enough confidence.
        """

    def system_text(self) -> Optional[str]:
        """Returns the active preferences as instructions for the system prompt, or None if no
        preference is active. At most 16 preferences and 1 KiB.
        """

    def apply_to_prompt(self, prompt: str) -> str:
        """Returns the prompt followed by an empty line and system_text(), or the prompt alone if no
        preference is active.
        """

    def preferences(self) -> List[Dict[str, Any]]:
        """Returns all observed values, as dictionaries with type, key, value, confidence (0 to 1),
        observations and active.
        """

    def forget(self, pref_type: Optional[str] = None, key: Optional[str] = None) -> int:
        """Deletes the observed values of one preference key, of one preference type, or all of
        them. Returns the number deleted.
        """

    def __len__(self) -> int: ...
    def __bool__(self) -> bool: ...

@final
class PatternMemory:
    """In-memory pattern store: texts with caller-supplied embeddings, searched by cosine
    similarity.
    """

    def __new__(cls, node_id: str) -> Self: ...
    def learn(
        self, content: str, embedding: Sequence[float], tags: Optional[Sequence[str]] = None
    ) -> str:
        """Stores a text and returns its pattern id, ``pat_`` and 32 hex digits."""

    def recall(
        self,
        embedding: Sequence[float],
        limit: int = 5,
        *,
        min_similarity: Optional[float] = None,
        tags: Optional[Sequence[str]] = None,
    ) -> List[PatternSearchResult]:
        """Returns the patterns most similar to an embedding, best first."""

    def feedback(self, id: str, positive: bool = True) -> float:
        """Records whether a pattern was useful and returns its new confidence."""

    def forget(self, id: str) -> None:
        """Deletes a pattern. Raises NotFound for an unknown id."""

    def pattern_count(self) -> int:
        """Returns the number of patterns."""

    def __len__(self) -> int: ...
    def __bool__(self) -> bool: ...

@final
class PatternSearchResult(Sequence[Any]):
    """Result of a pattern search. Unpacks and compares as the triple (content, confidence, tags).
    """

    @property
    def id(self) -> str:
        """The id of the pattern, ``pat_`` and 32 hex digits."""

    @property
    def content(self) -> str:
        """Text of the pattern."""

    @property
    def similarity(self) -> float:
        """Cosine similarity to the query embedding, -1 to 1."""

    @property
    def similar(self) -> List[Tuple[str, float]]:
        """Near-duplicates of this pattern, as pairs of id and cosine similarity. A near-duplicate
        has similar wording, but may have the opposite meaning. Only the best matches of the search
        are considered, not the whole store.
        """

    @property
    def confidence(self) -> float:
        """Confidence that the pattern is useful, 0 to 1. Starts at 0.5 and decays towards 0.5 while
        the pattern is unused.
        """

    @property
    def tags(self) -> List[str]:
        """Tags of the pattern, sorted."""

    def __len__(self) -> int: ...
    def __getitem__(self, key: Any, /) -> Any: ...
    def __iter__(self) -> Iterator[Any]: ...
    def __eq__(self, value: object, /) -> bool: ...
    def __ne__(self, value: object, /) -> bool: ...
    __hash__: None  # type: ignore[assignment]
