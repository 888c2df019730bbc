# A key of type uuid through JsonConverter with schemas.
connector:
  key.converter: org.apache.kafka.connect.json.JsonConverter
tables:
  - ALTER TABLE outbox ALTER aggregateid TYPE uuid USING aggregateid::uuid, ALTER aggregateid SET NOT NULL
rows:
  - |
    INSERT INTO outbox VALUES (id(1), 'Order', id(7), 'OrderPlaced', '{"a":1}'),
      (id(2), 'Order', id(8), 'OrderPlaced', '{"a":1}')
