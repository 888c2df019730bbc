# An expanded payload with its inferred schema.
connector:
  value.converter: org.apache.kafka.connect.json.JsonConverter
  transforms.outbox.table.expand.json.payload: "true"
tables:
  - ALTER TABLE outbox ALTER payload TYPE text
rows:
  - |
    INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"a":1, "l":4294967296,"f":1.5,"s":"\u00e9\/","t":true,"o":{"k":[{"x":1},{"x":2}],"w":["a"]}}'),
      (id(2), 'Order', 'k', 'OrderPlaced', '{}'),
      (id(3), 'Order', 'k', 'OrderPlaced', 'plain text'),
      (id(4), 'Order', 'k', 'OrderPlaced', '{"o":{},"m":[[1],[2]]}'),
      (id(9), 'Order', 'k', 'OrderPlaced', NULL)
