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
differences:
  - why: Objects in an array keep their own members, and their schema stays optional.
    reported: not padded
    ids: [1]
    ours:
      value: '{"schema":{"type":"struct","fields":[{"type":"bytes","optional":true,"field":"n"},{"type":"array","items":{"type":"string","optional":true},"optional":true,"field":"l"},{"type":"array","items":{"type":"int32","optional":true},"optional":true,"field":"a"},{"type":"array","items":{"type":"struct","fields":[{"type":"string","optional":true,"field":"n"}],"optional":true,"name":"payload.o"},"optional":true,"field":"o"}],"optional":true,"name":"payload"},"payload":{"n":null,"l":[],"a":[null,1],"o":[{"n":null},{"n":"x"}]}}'
