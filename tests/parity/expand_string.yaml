# An expanded payload through StringConverter.
connector:
  transforms.outbox.table.expand.json.payload: "true"
tables:
  - ALTER TABLE outbox ALTER payload TYPE text
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"a":1}')
differences:
  - why: Debezium sends Java's notation for a struct, which no parser reads.
    reported: StringConverter writes `Struct{…}`
    ours: {value: '{"a":1}'}
