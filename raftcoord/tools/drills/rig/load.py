"""Generates load for a trial by submitting orders and recording the responses in the history.

To avoid double payment, an order is retried only if its previous transaction is known to be aborted or was never
attempted. An in-doubt transaction is resolved first. Checking the responses is left to the audit.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Protocol

from raftcoord._internal.backoff import backoff
from raftcoord.api.fields import DECIDED
from raftcoord.errors import Aborted, InDoubt, Overloaded, TxidUsed, Unavailable
from raftcoord.tools.drills.rig.client_history import History, Told
from raftcoord.tools.drills.rig.orders import Order
from raftcoord.types import Answer, Outcome, Payload, State, TxId

SUBMIT_TIMEOUT_S: Final = 5.0
"""Transaction timeout. It is long enough for several elections."""

RESOLVE_TIMEOUT_S: Final = 2.0
RETRY_S_MIN: Final = 0.01
RETRY_S_MAX: Final = 0.5
"""Bounds of the jittered exponential backoff between attempts to pay an order."""

_RESOLVE_CONCURRENCY: Final = 32
"""Maximum number of concurrent resolve calls."""


class LoadClient(Protocol):
    """The methods of ``raftcoord.AsyncClient`` that the load calls."""

    async def submit(self, payloads: Mapping[str, Payload], *, txid: TxId, timeout: float, wait: str) -> Outcome: ...

    async def resolve(self, txid: TxId, *, timeout: float) -> Answer: ...


class LoadGenerator:
    """Submits orders through ``clients``, round-robin.

    Attributes:
        in_flight: The number of open transactions.
        held_back: The number of orders skipped because of the in-flight limit.
        paid: The number of orders that ``pay_all`` has paid.
        exhausted: Whether ``pay_all`` has finished.
    """

    def __init__(self, clients: Sequence[LoadClient], history: History, rng: random.Random) -> None:
        self.history = history
        self.in_flight = 0
        self.held_back = 0
        self.rate_per_s = 0.0
        self.paid = 0
        self.exhausted = False
        self._clients = clients
        self._rng = rng
        self._last_client = 0
        self._stopped = asyncio.Event()

    def stop(self) -> None:
        """Stop starting transactions, and let open transactions finish."""
        self._stopped.set()

    # -- two kinds of load ------------------------------------------------------------------------------------------

    async def run_at_rate(self, orders: Iterator[Order], rate_per_s: float, in_flight_max: int) -> None:
        """Submit orders at a fixed rate, without retries, until ``stop`` is called.

        The schedule does not wait for responses (an open-loop load). If ``in_flight_max`` transactions are already open
        when an order is due, that order is skipped. Set ``self.rate_per_s`` to change the rate.
        """
        await self.start_at_rate(self.submit_order, orders, rate_per_s, in_flight_max)

    async def start_at_rate[T](
        self,
        send: Callable[[T], Coroutine[Any, Any, object]],
        orders: Iterator[T],
        rate_per_s: float,
        in_flight_max: int,
    ) -> None:
        """Like ``run_at_rate``, but pass each order to ``send``, which must count it in ``in_flight``."""
        loop = asyncio.get_running_loop()
        self.rate_per_s = rate_per_s
        due_s = loop.time()
        async with asyncio.TaskGroup() as open_transactions:
            for order in orders:
                if await self._wait_for_stop(due_s - loop.time()):
                    break
                due_s += 1 / self.rate_per_s
                if self.in_flight >= in_flight_max:
                    self.held_back += 1
                    continue
                open_transactions.create_task(send(order))

    async def pay_all(self, orders: Iterable[Order], in_flight: int, give_up_s: float) -> list[Order]:
        """Pay every order, ``in_flight`` at a time, retrying after aborts.

        An order is abandoned ``give_up_s`` seconds after its first attempt, or when ``stop`` is called. Return the
        abandoned orders, some of which may be in doubt.
        """
        waiting = iter(orders)
        unpaid: list[Order] = []
        self.exhausted = False

        async def payer() -> None:
            for order in waiting:
                if not await self._pay_with_retries(order, give_up_s):
                    unpaid.append(order)

        async with asyncio.TaskGroup() as payers:
            for _ in range(in_flight):
                payers.create_task(payer())
        self.exhausted = True
        return unpaid

    async def _pay_with_retries(self, order: Order, give_up_s: float) -> bool:
        loop = asyncio.get_running_loop()
        give_up_at = loop.time() + give_up_s
        failures = 0
        while not self._stopped.is_set():
            pause_s = backoff(failures, RETRY_S_MIN, RETRY_S_MAX)
            response = await self.submit_order(order)
            while response.certainty == "unknown" and loop.time() < give_up_at:
                await asyncio.sleep(self._add_jitter(pause_s))
                response = await self._resolve(response.txid, response.client)
            if response.state is State.COMMITTED:
                self.paid += 1
                return True
            if response.certainty == "unknown" or loop.time() >= give_up_at:
                return False
            await asyncio.sleep(self._add_jitter(pause_s))
            failures += 1
        return False

    def _add_jitter(self, pause_s: float) -> float:
        return pause_s * self._rng.uniform(0.5, 1.5)

    async def _wait_for_stop(self, seconds: float) -> bool:
        if seconds > 0:
            try:
                async with asyncio.timeout(seconds):
                    await self._stopped.wait()
            except TimeoutError:
                return False
        return self._stopped.is_set()

    # -- one call and its answer -----------------------------------------------------------------------------------

    async def submit_order(self, order: Order) -> Told:
        """Submit ``order`` as a new transaction, and record and return the response."""
        txid = TxId.new()
        client = self._last_client = (self._last_client + 1) % len(self._clients)
        self.history.record_attempt(txid, order)
        self.in_flight += 1
        try:
            return await self._submit(txid, client, order)
        finally:
            self.in_flight -= 1

    async def _submit(self, txid: TxId, client: int, order: Order) -> Told:
        now_s = asyncio.get_running_loop().time
        called_s = now_s()
        response = Told(txid, client, "submit", called_s, called_s, "known", None)
        try:
            # The earliest response is the hardest to keep, because no bank may have the outcome yet.
            outcome = await self._clients[client].submit(
                order.payloads(), txid=txid, timeout=SUBMIT_TIMEOUT_S, wait=DECIDED
            )
        except Aborted as aborted:
            response = response._replace(state=State.ABORTED, reason=aborted.reason)
        except (Unavailable, Overloaded) as refused:
            response = response._replace(certainty="not attempted", reason=str(refused))
        except InDoubt as doubt:
            response = response._replace(certainty="unknown", reason=doubt.why)
        except TxidUsed as used:
            # The txid was new, so this is an error that the audit will report.
            response = response._replace(certainty="unknown", reason=str(used))
        else:
            response = response._replace(
                state=outcome.state, reason=outcome.reason, term=outcome.term, index=outcome.index
            )
        return self._record_response(response._replace(returned_s=now_s()))

    async def _resolve(self, txid: TxId, client: int) -> Told:
        now_s = asyncio.get_running_loop().time
        called_s = now_s()
        response = Told(txid, client, "resolve", called_s, called_s, "unknown", None)
        try:
            answer = await self._clients[client].resolve(txid, timeout=RESOLVE_TIMEOUT_S)
        except (Unavailable, Overloaded, InDoubt) as error:
            response = response._replace(reason=str(error))
        else:
            response = response.with_outcome(answer)
        return self._record_response(response._replace(returned_s=now_s()))

    def _record_response(self, response: Told) -> Told:
        self.history.add(response)
        return response

    async def resolve_in_doubt(self, until_s: float) -> None:
        """Resolve in-doubt transactions until none remains or the loop time reaches ``until_s``."""
        loop = asyncio.get_running_loop()
        while (doubtful := self.history.in_doubt_txids()) and loop.time() < until_s:
            waiting = iter(doubtful)

            async def resolver(number: int, waiting: Iterator[TxId] = waiting) -> None:
                for txid in waiting:
                    await self._resolve(txid, number % len(self._clients))

            async with asyncio.TaskGroup() as resolvers:
                for number in range(_RESOLVE_CONCURRENCY):
                    resolvers.create_task(resolver(number))
            await asyncio.sleep(RETRY_S_MIN)
