"""The tables of the order service and of billing, which share one database in this example."""

import os
from datetime import datetime
from uuid import UUID, uuid4

from sqlalchemy import DateTime, Engine, create_engine, make_url
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]


class OutboxEvent(Base):
    """The database fills in `created_at`, `seq` and `xid`."""

    __tablename__ = "outbox"

    id: Mapped[UUID] = mapped_column(primary_key=True, default=uuid4)
    aggregate_type: Mapped[str]
    aggregate_id: Mapped[str]
    event_type: Mapped[str]
    payload: Mapped[dict[str, object]] = mapped_column(JSONB)


class ScheduledEvent(Base):
    """The relay moves it to the outbox at `deliver_at`."""

    __tablename__ = "scheduled_outbox"
    __table_args__ = ({"schema": "pgoutbox"},)

    id: Mapped[UUID] = mapped_column(primary_key=True, default=uuid4)
    aggregate_type: Mapped[str]
    aggregate_id: Mapped[str]
    event_type: Mapped[str]
    payload: Mapped[dict[str, object]] = mapped_column(JSONB)
    deliver_at: Mapped[datetime] = mapped_column(DateTime(timezone=True))


class Invoice(Base):
    """`order_id` is not unique, so only the inbox prevents a second invoice."""

    __tablename__ = "invoices"

    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int]
    cents: Mapped[int]


def connect() -> Engine:
    return create_engine(make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg"))
