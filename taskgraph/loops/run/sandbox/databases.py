"""Keep SQLite databases unchanged while the setup code is repeated after a failure.

The setup code may create or empty a table to which the loop adds rows, and repeating that would lose the rows. So the
repeated statements can read the tables, but their writes are silently ignored.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress

_READ = frozenset({
    sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE,
    sqlite3.SQLITE_TRANSACTION, sqlite3.SQLITE_SAVEPOINT, sqlite3.SQLITE_PRAGMA, sqlite3.SQLITE_ATTACH,
    sqlite3.SQLITE_DETACH,
})  # fmt: skip


def keep_tables(database: sqlite3.Connection) -> None:
    """Make a connection silently ignore all changes to its tables, except to temporary tables."""
    with suppress(sqlite3.DatabaseError):
        for (name,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
            with suppress(sqlite3.OperationalError):  # SQLite's own tables have no triggers
                quoted = name.replace('"', '""')
                database.execute(
                    f'CREATE TEMP TRIGGER "{_PREFIX}{quoted}" BEFORE DELETE ON main."{quoted}" '
                    "BEGIN SELECT RAISE(IGNORE); END"
                )
    database.set_authorizer(_ignore_changes)


def release_tables(database: sqlite3.Connection) -> None:
    """Let a connection that is still open change its tables again."""
    with suppress(sqlite3.ProgrammingError):  # the connection is closed, or belongs to another thread
        # Setting an authorizer makes SQLite recompile its cached statements, in which the writes were disabled.
        database.set_authorizer(lambda *_: sqlite3.SQLITE_OK)
        names = "SELECT name FROM sqlite_temp_master WHERE type = 'trigger' AND name LIKE ?"
        for (name,) in database.execute(names, (f"{_PREFIX}%",)).fetchall():
            database.execute('DROP TRIGGER temp."{}"'.format(name.replace('"', '""')))


_PREFIX = "taskgraph keeps "


def _ignore_changes(action: int, _first: str | None, _second: str | None, schema: str | None, _by: str | None) -> int:
    """Authorize reads and temporary changes, and make SQLite ignore all other actions.

    SQLite carries out a DELETE even if its authorizer returns SQLITE_IGNORE, so `keep_tables` adds triggers for that.
    """
    return sqlite3.SQLITE_OK if action in _READ or schema == "temp" else sqlite3.SQLITE_IGNORE
