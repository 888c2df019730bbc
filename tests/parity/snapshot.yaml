# A row that was there before the slot.
connector:
  snapshot.mode: initial
tables:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"a":1}')
rows:
  - INSERT INTO outbox VALUES (id(2), 'Order', 'k', 'OrderPlaced', '{"a":1}')
differences:
  - why: Rows from before the slot are no new events. Debezium sends them all again where it starts without offsets.
    reported: snapshot
    less: [1]
only_wal: A row without its mark is sent, whenever it was written.
