# What Debezium drops or rewrites when it expands a payload.
connector:
  value.converter: org.apache.kafka.connect.json.JsonConverter
  value.converter.schemas.enable: "false"
  transforms.outbox.table.expand.json.payload: "true"
tables:
  - ALTER TABLE outbox ALTER payload TYPE text
rows:
  - |
    INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"a":1,"n":null,"l":[]}'),
      (id(2), 'Order', 'k', 'OrderPlaced', '{"f":1.50,"e":1e300,"d":0.1234567890123456789}'),
      (id(3), 'Order', 'k', 'OrderPlaced', '{"mixed":[1,2.5,"x"]}'),
      (id(4), 'Order', 'k', 'OrderPlaced', '{"o":[{"x":1},{"y":2}]}')
differences:
  - why: A number keeps the digits that a double cannot hold.
    reported: numbers are never rounded
    ids: [2]
    ours: {value: '{"f":1.5,"e":1.0E300,"d":0.1234567890123456789}'}
  - why: Nothing is added that the application did not write.
    reported: not padded
    ids: [4]
    ours: {value: '{"o":[{"x":1},{"y":2}]}'}
