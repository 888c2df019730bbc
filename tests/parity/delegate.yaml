# BinaryDataConverter passes everything but bytes to its delegate.
connector:
  key.converter: io.debezium.converters.BinaryDataConverter
  key.converter.delegate.converter.type: org.apache.kafka.connect.json.JsonConverter
  key.converter.delegate.converter.type.schemas.enable: "false"
  value.converter: io.debezium.converters.BinaryDataConverter
  value.converter.delegate.converter.type: org.apache.kafka.connect.json.JsonConverter
  value.converter.delegate.converter.type.schemas.enable: "false"
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k1', 'OrderPlaced', '{"a":1}'), (id(2), 'Other', 'k2', 'OrderPlaced', '{}')
