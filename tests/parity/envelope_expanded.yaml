# The same with the payload as an object.
connector:
  value.converter: org.apache.kafka.connect.json.JsonConverter
  value.converter.schemas.enable: "false"
  transforms.outbox.table.expand.json.payload: "true"
  transforms.outbox.table.fields.additional.placement: type:envelope:eventType, deleted:envelope
tables:
  - ALTER TABLE outbox ADD deleted bool
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"a":1}', false)
