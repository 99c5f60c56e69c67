"""Replicas that reach their database through PgBouncer in transaction mode."""

import test_data
from harness import ANSWER_TOKENS, accepts


class Pooled(test_data.Replicas):
    is_pooled = True

    def test_keys_budgets_and_usage(self):
        a, b, c = self.nodes
        secret = self.shared_key(self.nodes, "carol", tokens_per_day=5 * ANSWER_TOKENS)
        self.assertEqual([it.chat(secret)[0] for it in self.nodes * 2], ["ok"] * 5 + ["BUDGET_SPENT"])
        self.assertEqual(b.tokens_used(), {"key:carol": 5 * ANSWER_TOKENS})
        self.assertNotIn("pending_replicas", a.owner("/keys/carol", method="DELETE"))
        self.assertFalse(accepts(c, secret))
        self.assertEqual(a.owner("/accounts/carol", method="DELETE"), {"erased": 5})
        self.assertEqual([it for it in self.nodes if "PostgreSQL:" in it.log.read_text()], [])
