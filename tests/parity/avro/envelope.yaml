# An envelope with typed columns.
connector:
  transforms.outbox.table.fields.additional.placement: type:envelope:eventType,total:envelope,at:envelope,day:envelope
tables:
  - ALTER TABLE outbox ADD total numeric(9,2), ADD at timestamp, ADD day date
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k1', 'Placed', '{"a":1}', -12.5, '2026-01-02 03:04:05.6', '2026-01-02'), (id(2), 'Order', 'k1', NULL, NULL, NULL, NULL, NULL)
