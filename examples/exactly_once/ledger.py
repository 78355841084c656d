"""Exactly-once writes to a SQL database, although a package can be delivered more than once.

An attempt first claims the payment with its fence. It then credits the account in a transaction that succeeds only if
no later attempt has claimed the payment and no earlier one has applied it.
"""

import sqlite3

SCHEMA = """
CREATE TABLE IF NOT EXISTS accounts (name TEXT PRIMARY KEY, cents BIGINT NOT NULL);
CREATE TABLE IF NOT EXISTS payments (id TEXT PRIMARY KEY, fence BIGINT NOT NULL, credited BIGINT);
"""
CLAIM = """
INSERT INTO payments (id, fence) VALUES (?, ?)
ON CONFLICT (id) DO UPDATE SET fence = excluded.fence WHERE payments.fence < excluded.fence
"""
APPLY = "UPDATE payments SET credited = ? WHERE id = ? AND fence = ? AND credited IS NULL"
CREDIT = """
INSERT INTO accounts (name, cents) VALUES (?, ?)
ON CONFLICT (name) DO UPDATE SET cents = accounts.cents + excluded.cents
"""


class StaleFence(Exception):
    """Another attempt has taken over the payment."""


class Ledger:
    def __init__(self, path: str) -> None:
        self._db = sqlite3.connect(path, timeout=30)
        self._db.executescript(SCHEMA)

    def claim(self, payment: str, fence: int) -> int | None:
        """Locks out earlier attempts. Returns the amount credited if one of them has already applied the payment."""
        with self._db:
            self._db.execute(CLAIM, (payment, fence))
            return self._db.execute("SELECT credited FROM payments WHERE id = ?", (payment,)).fetchone()[0]

    def credit(self, payment: str, fence: int, account: str, cents: int) -> None:
        with self._db:
            if self._db.execute(APPLY, (cents, payment, fence)).rowcount == 0:
                raise StaleFence(f"payment {payment} no longer belongs to fence {fence}")
            self._db.execute(CREDIT, (account, cents))

    def balance(self, account: str) -> int:
        return self._db.execute("SELECT COALESCE(SUM(cents), 0) FROM accounts WHERE name = ?", (account,)).fetchone()[0]

    def close(self) -> None:
        self._db.close()
