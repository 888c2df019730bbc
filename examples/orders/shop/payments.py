"""A payment timeout. Each request ends in either `PaymentReceived` or `PaymentTimedOut`."""

from datetime import timedelta

from sqlalchemy import delete, func
from sqlalchemy.orm import Session

from shop.models import OutboxEvent, ScheduledEvent


def request_payment(session: Session, order_id: int, timeout: timedelta) -> None:
    session.add(
        ScheduledEvent(
            aggregate_type="payment",
            aggregate_id=str(order_id),
            event_type="PaymentTimedOut",
            payload={"order_id": order_id},
            deliver_at=func.now() + timeout,
        )
    )


def pay(session: Session, order_id: int) -> bool:
    """Cancels the timeout in the caller's transaction. Returns False if it is too late."""
    cancel = delete(ScheduledEvent).filter_by(aggregate_type="payment", aggregate_id=str(order_id))
    if session.scalar(cancel.returning(ScheduledEvent.id)) is None:
        return False
    session.add(
        OutboxEvent(
            aggregate_type="payment",
            aggregate_id=str(order_id),
            event_type="PaymentReceived",
            payload={"order_id": order_id},
        )
    )
    return True
