# An expanded payload that keeps nulls and empty arrays.
connector:
  value.converter: org.apache.kafka.connect.json.JsonConverter
  transforms.outbox.table.expand.json.payload: "true"
  transforms.outbox.table.json.payload.null.behavior: optional_bytes
  transforms.outbox.table.json.payload.empty.array.behavior: optional_string
tables:
  - ALTER TABLE outbox ALTER payload TYPE text
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"n":null,"l":[],"a":[null,1],"o":[{"n":null},{"n":"x"}]}')
