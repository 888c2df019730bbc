# A payload that is an array.
connector:
  value.converter: org.apache.kafka.connect.json.JsonConverter
  value.converter.schemas.enable: "false"
  transforms.outbox.table.expand.json.payload: "true"
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '[{"a":1},{"a":2}]')
