"""Lifecycle manager for a node used from Python: startup, health checks and calls."""

from __future__ import annotations

import asyncio
import inspect
import logging
import random
import weakref
from collections.abc import Awaitable, Sequence
from typing import Any, Callable, Union

from core.sovereign import native as native_wheel
from core.sovereign.api_client import RustAPIClient
from core.sovereign.data_dir import PathLike
from core.sovereign.digest import BytesLike, domain_separated_digest
from core.sovereign.errors import NativeUnavailable
from core.sovereign.gate_filter import create_rust_gate_filter
from core.sovereign.health import RustServiceHealth, RustServiceStatus
from core.sovereign.memory import Memories
from core.sovereign.process import RustProcessManager
from core.sovereign.signing import sign_as_node, signer_name
from core.sovereign.thresholds import IHSAN_THRESHOLD, SNR_THRESHOLD, is_score, meets

__all__ = [
    "RustAPIClient",
    "RustLifecycleManager",
    "RustProcessManager",
    "RustServiceHealth",
    "RustServiceStatus",
    "create_rust_gate_filter",
    "create_rust_lifecycle",
]

logger = logging.getLogger(__name__)

HealthCallback = Callable[[RustServiceHealth], Union[Awaitable[None], None]]

#: Relative jitter of the health check interval, so that clients do not probe in lockstep.
_JITTER = 0.1


class RustLifecycleManager:
    """Gives access to a node through the native wheel (``pyo3_*``) and over REST (``api_*``).

    Without the wheel, each ``pyo3_*`` operation either gives the same result in Python or reports
    that it is unavailable; ``stats()["backend"]`` shows the implementation in use.

    Args:
        api_port: The port of the node.
        use_pyo3: Whether to use the wheel ``bizra`` if it is installed.
        auto_start_api: Whether :meth:`start` starts a node if none is serving on the port.
        health_check_interval: Seconds between health checks.
        data_dir: The node's data directory; by default ``BIZRA_DATA_DIR`` or ``~/.bizra``.
        api_client: A client to use instead of one for ``http://localhost:<api_port>``.
        process_manager: A manager to use instead of one for ``api_port`` and ``data_dir``.
    """

    def __init__(
        self,
        api_port: int = 3001,
        use_pyo3: bool = True,
        auto_start_api: bool = False,
        health_check_interval: float = 30.0,
        *,
        data_dir: PathLike | None = None,
        api_client: RustAPIClient | None = None,
        process_manager: RustProcessManager | None = None,
    ) -> None:
        if not health_check_interval > 0:
            raise ValueError("health_check_interval must be a positive number of seconds")
        self.api_port = api_port
        self._auto_start_api = auto_start_api
        self._interval = health_check_interval
        self._process_manager = process_manager or RustProcessManager(
            api_port=api_port, data_dir=data_dir
        )
        self._api_client = api_client or RustAPIClient(
            f"http://localhost:{api_port}", data_dir=data_dir
        )
        self._pyo3_module: Any | None = None
        self._pyo3_reason: str | None = "use_pyo3 is false"
        if use_pyo3:
            self._pyo3_module, self._pyo3_reason = native_wheel.load()
        self._pyo3_available = self._pyo3_module is not None
        self._constitution = self._pyo3_module.Constitution() if self._pyo3_module else None
        self._memories = Memories(self._pyo3_module)
        self._running = False
        self._last_health: RustServiceHealth | None = None
        self._health_callback: HealthCallback | None = None
        self._health_task: asyncio.Task[None] | None = None

    @property
    def pyo3_available(self) -> bool:
        """Whether the native wheel is in use."""
        return self._pyo3_available

    @property
    def api_healthy(self) -> bool:
        """Whether the node was healthy at the last check; false before :meth:`start`."""
        return self._last_health is not None and self._last_health.is_healthy()

    @property
    def api_serves(self) -> bool:
        """Whether the node was serving at the last check, even if degraded."""
        return self._last_health is not None and self._last_health.serves()

    async def start(self) -> dict[str, bool]:
        """Checks the node's health, starts a node if configured, and begins periodic checks.

        Never raises because of the node. Returns the booleans ``pyo3_available``, ``api_started``
        and ``api_healthy``.
        """
        started = False
        if not self._running:
            self._running = True
            try:
                health = await self._check_health()
                if self._auto_start_api and not health.serves():
                    started = await self._start_api()
            except BaseException:
                self._running = False
                raise
            self._health_task = asyncio.ensure_future(_poll_health(weakref.ref(self)))
        return {
            "pyo3_available": self.pyo3_available,
            "api_started": started,
            "api_healthy": self.api_healthy,
        }

    async def _start_api(self) -> bool:
        await self._record_health(RustServiceHealth("bizra-api", RustServiceStatus.STARTING))
        started = await self._process_manager.start(wait_for_health=True)
        if started and self._process_manager.api_port != self.api_port:
            # Port 0 let the system choose. The client must be ours, since nobody knew the port.
            await self._api_client.close()
            self.api_port = self._process_manager.api_port
            self._api_client = RustAPIClient(
                self._process_manager.base_url, data_dir=self._process_manager.data_dir
            )
        await self._check_health()
        return started

    async def stop(self) -> None:
        """Stops the health checks and any node started here, and closes connections."""
        self._running = False
        task, self._health_task = self._health_task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
        if self._process_manager.is_running():
            await self._process_manager.astop()
            await self._record_health(RustServiceHealth("bizra-api", RustServiceStatus.STOPPED))
        await self._api_client.close()

    def set_health_callback(self, callback: HealthCallback | None) -> None:
        """Sets a callback that receives the node's health whenever its status changes."""
        self._health_callback = callback

    async def _check_health(self) -> RustServiceHealth:
        health = await self._api_client.health_check()
        await self._record_health(health)
        return health

    async def _record_health(self, health: RustServiceHealth) -> None:
        previous, self._last_health = self._last_health, health
        if previous is not None and previous.status is health.status:
            return
        if health.error is not None:
            logger.info("the node is %s: %s", health.status.name, health.error)
        if self._health_callback is None:
            return
        try:
            result = self._health_callback(health)
            if inspect.isawaitable(result):
                await result
        except Exception:
            logger.exception("the health callback failed")

    def stats(self) -> dict[str, Any]:
        """Returns the current state.

        ``backend`` names the implementation of each operation, and ``reasons`` explains why the
        wheel or the node is unavailable.
        """
        health = self._last_health
        reasons = {"pyo3": self._pyo3_reason, "process": self._process_manager.last_error}
        if health is not None:
            reasons["api"] = health.error
        for name, kind in (("patterns", "PatternMemory"), ("preferences", "PreferenceTracker")):
            reasons[name] = self._memories.reason(kind)
        threshold_backend = "native" if self._pyo3_available else "python"
        return {
            "pyo3_available": self.pyo3_available,
            "api_healthy": self.api_healthy,
            "api_port": self.api_port,
            "process_running": self._process_manager.is_running(),
            "process_uptime": self._process_manager.uptime(),
            "last_health": "UNKNOWN" if health is None else health.status.name,
            "uptime_seconds": 0.0 if health is None else health.uptime_seconds,
            "requests_served": 0 if health is None else health.requests_served,
            "running": self._running,
            "backend": {
                "thresholds": threshold_backend,
                "sign": signer_name(self._pyo3_module),
                "patterns": self._memories.backend("PatternMemory"),
                "preferences": self._memories.backend("PreferenceTracker"),
            },
            "reasons": {name: reason for name, reason in reasons.items() if reason is not None},
        }

    def pyo3_check_ihsan(self, score: float) -> bool:
        """Whether ``score`` is in [0, 1] and reaches the built-in Ihsan threshold, 0.95."""
        if self._constitution is not None and is_score(score):
            return bool(self._constitution.check_ihsan(score))
        return meets(score, IHSAN_THRESHOLD)

    def pyo3_check_snr(self, score: float) -> bool:
        """Whether ``score`` is in [0, 1] and reaches the built-in SNR threshold, 0.85."""
        if self._constitution is not None and is_score(score):
            return bool(self._constitution.check_snr(score))
        return meets(score, SNR_THRESHOLD)

    def pyo3_domain_digest(self, message: BytesLike) -> str:
        """BLAKE3 over ``bizra-pci-v1:`` and ``message``: 64 hex digits, with and without the wheel.

        Raises:
            TypeError: The message is not bytes-like.
        """
        return domain_separated_digest(message)

    def pyo3_sign(self, message: BytesLike) -> tuple[str, str]:
        """Signs ``message`` as the node. Returns the signature (128 hex digits) and public key
        (64).

        Uses the node's own key from the data directory. The key is read directly from its file, so
        the node's audit log does not record the signature.

        Raises:
            SigningUnavailable: The key is missing or encrypted, or no signing library is installed.
            TypeError: The message is not bytes-like.
        """
        return sign_as_node(message, self._process_manager.data_dir, self._pyo3_module)

    def pyo3_pattern_memory_learn(
        self,
        node_id: str,
        content: str,
        embedding: Sequence[float],
        tags: Sequence[str] | None = None,
    ) -> str | None:
        """Stores a pattern for ``node_id`` and returns its id; ``None`` without the wheel.

        The memory belongs to this object and lives as long as it does.
        """
        try:
            return self._memories.learn(node_id, content, embedding, tags)
        except NativeUnavailable as error:
            return self._log_unavailable(error)

    def pyo3_pattern_memory_recall(
        self, node_id: str, embedding: Sequence[float], limit: int = 5
    ) -> list[Any] | None:
        """Returns the patterns of ``node_id`` most similar to ``embedding``.

        Each is (content, confidence, tags). Returns ``None`` without the wheel.
        """
        try:
            return self._memories.recall(node_id, embedding, limit)
        except NativeUnavailable as error:
            return self._log_unavailable(error)

    def pyo3_preference_observe(self, pref_type: str, key: str, value: str) -> bool:
        """Records an observed preference. Returns False without the wheel."""
        try:
            self._memories.preferences().observe(pref_type, key, value)
        except NativeUnavailable as error:
            self._log_unavailable(error)
            return False
        return True

    def pyo3_preference_apply(self, prompt: str) -> str:
        """Returns the prompt with the active preferences appended; unchanged without the wheel."""
        try:
            return str(self._memories.preferences().apply_to_prompt(prompt))
        except NativeUnavailable as error:
            self._log_unavailable(error)
            return prompt

    @staticmethod
    def _log_unavailable(reason: NativeUnavailable) -> None:
        logger.info("memory is unavailable: %s", reason)

    async def api_check_gates(
        self, content: BytesLike | str, snr_score: float, ihsan_score: float
    ) -> dict[str, Any]:
        """Runs the node's gates and returns ``passed``, ``reason`` and ``results``.

        On failure, returns ``error`` and ``passed`` false.
        """
        return await self._api_client.check_gates(content, snr_score, ihsan_score)

    async def api_inference(
        self,
        prompt: str,
        system_prompt: str | None = None,
        tier: str | None = "local",
        max_tokens: int | None = None,
    ) -> dict[str, Any]:
        """Generates an answer and returns ``text``, ``model``, ``tier`` and the envelope.

        On failure, returns ``error`` and an empty ``text``. The node has its own default for
        ``max_tokens``.
        """
        return await self._api_client.inference_generate(prompt, system_prompt, tier, max_tokens)

    async def api_federation_status(self) -> dict[str, Any]:
        """Returns the federation status; on failure, ``error`` and ``connected`` false."""
        return await self._api_client.get_federation_status()


async def _poll_health(manager_ref: weakref.ref[RustLifecycleManager]) -> None:
    """Checks the node's health periodically for as long as the manager is referenced."""
    while True:
        manager = manager_ref()
        if manager is None:
            return
        delay = manager._interval * (1 + random.uniform(-_JITTER, _JITTER))
        del manager
        await asyncio.sleep(delay)
        manager = manager_ref()
        if manager is None:
            return
        try:
            await manager._check_health()
        except Exception:
            logger.exception("the health check failed")
        del manager


async def create_rust_lifecycle(
    api_port: int = 3001,
    use_pyo3: bool = True,
    auto_start_api: bool = False,
    auto_start: bool = True,
    *,
    data_dir: PathLike | None = None,
) -> RustLifecycleManager:
    """Creates a :class:`RustLifecycleManager` and starts it unless ``auto_start`` is false."""
    manager = RustLifecycleManager(
        api_port=api_port, use_pyo3=use_pyo3, auto_start_api=auto_start_api, data_dir=data_dir
    )
    if auto_start:
        await manager.start()
    return manager
