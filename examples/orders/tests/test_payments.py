from datetime import timedelta

from sqlalchemy import select
from sqlalchemy.orm import Session

from shop.models import OutboxEvent
from shop.orders import place_order
from shop.payments import pay, request_payment


def test_only_an_unpaid_order_times_out(database, relay):
    with Session(database) as session, session.begin():
        punctual, late = place_order(session, 100), place_order(session, 200)
        request_payment(session, punctual, timedelta(minutes=30))
        request_payment(session, late, timedelta(0))
    relay.wait()

    with Session(database) as session, session.begin():
        assert pay(session, punctual)
        assert not pay(session, late)
        events = session.scalars(select(OutboxEvent).filter_by(aggregate_type="payment"))
        assert sorted((event.payload["order_id"], event.event_type) for event in events) == [
            (punctual, "PaymentReceived"),
            (late, "PaymentTimedOut"),
        ]
