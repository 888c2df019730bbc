# A key of type text through JsonConverter with schemas.
connector:
  key.converter: org.apache.kafka.connect.json.JsonConverter
tables:
  - ALTER TABLE outbox ALTER aggregateid DROP NOT NULL
rows:
  - |
    INSERT INTO outbox VALUES (id(1), 'Order', 'k1', 'OrderPlaced', '{"a":1}'),
      (id(2), 'Order', E'a\\b"c/\n\x01\x1f\x7f é😀', 'OrderPlaced', '{"a":1}'),
      (id(3), 'Order', NULL, 'OrderPlaced', '{"a":1}'),
      (id(4), 'Order', '', 'OrderPlaced', '{"a":1}')
