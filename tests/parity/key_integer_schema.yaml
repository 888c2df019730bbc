# A key of type integer through JsonConverter with schemas.
connector:
  key.converter: org.apache.kafka.connect.json.JsonConverter
tables:
  - ALTER TABLE outbox ALTER aggregateid TYPE bigint USING 0, ALTER aggregateid SET NOT NULL
rows:
  - |
    INSERT INTO outbox VALUES (id(1), 'Order', 41, 'OrderPlaced', '{"a":1}'),
      (id(2), 'Order', -9007199254740993, 'OrderPlaced', '{"a":1}')
