# A binary payload through JsonConverter with schemas.
connector:
  value.converter: org.apache.kafka.connect.json.JsonConverter
tables:
  - ALTER TABLE outbox ALTER payload TYPE bytea USING NULL, ALTER payload SET NOT NULL
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '\x00ff41')
