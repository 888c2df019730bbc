# Headers as JSON, where `header.converter` says so.
connector:
  header.converter: org.apache.kafka.connect.json.JsonConverter
  header.converter.schemas.enable: "false"
  transforms.outbox.table.fields.additional.placement: type:header:eventType
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"a":1}')
