# With the payload expanded, the same converter sends the payload itself.
connector:
  value.converter: org.apache.kafka.connect.json.JsonConverter
  value.converter.schemas.enable: "false"
  transforms.outbox.table.expand.json.payload: "true"
rows:
  - |
    INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"a":1,"s":"x","t":true,"o":{"k":[{"x":1},{"x":2}]}}'),
      (id(2), 'Order', 'k', 'OrderPlaced', '{}')
