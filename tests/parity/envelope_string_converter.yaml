# An object through StringConverter is Java's own notation.
connector:
  transforms.outbox.table.fields.additional.placement: type:envelope:eventType
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"a":1}')
differences:
  - why: Debezium sends what Java prints of a struct, which nothing can read; ours is JSON.
    reported: StringConverter writes `Struct{…}`
    ours: {value: '{"payload":"{\"a\": 1}","eventType":"OrderPlaced"}'}
