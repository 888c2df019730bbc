# Its default: a document that holds a schema and, as text, the payload.
connector:
  value.converter: org.apache.kafka.connect.json.JsonConverter
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"a":1}')
