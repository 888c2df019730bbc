"""Runs Alembic's migrations in one transaction."""

from alembic import context

from shop.models import Base, connect


def is_compared(name: str | None, kind: str) -> bool:
    """Keeps autogenerate away from the outbox table, its partitions and the relay's state."""
    is_outbox = kind == "table" and f"{name}_".startswith(("outbox_", "scheduled_outbox_"))
    return not is_outbox and (kind, name) != ("schema", "pgoutbox")


with connect().begin() as connection:
    context.configure(
        connection,
        target_metadata=Base.metadata,
        include_schemas=True,
        include_name=lambda name, kind, _: is_compared(name, kind),
        include_object=lambda _, name, kind, *__: is_compared(name, kind),
    )
    context.run_migrations()
