# Nulls, numbers and arrays of objects in an expanded payload.
connector:
  value.converter: org.apache.kafka.connect.json.JsonConverter
  transforms.outbox.table.expand.json.payload: "true"
tables:
  - ALTER TABLE outbox ALTER payload TYPE text
rows:
  - |
    INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"items":[{"sku":"a","quantity":1,"price":2.50,"z":{"q":1}},{"sku":"b","quantity":2,"price":10.00,"z":{"q":2}}]}'),
      (id(2), 'Order', 'k', 'OrderPlaced', '{"items":[{"sku":"a","quantity":1,"price":2.50,"note":null}]}'),
      (id(3), 'Order', 'k', 'OrderPlaced', '{"n":null,"l":[],"a":[null,1],"o":[{"n":null},{"n":"x"}]}'),
      (id(4), 'Order', 'k', 'OrderPlaced', '{"small":0.00001,"large":12345678.0,"zero":-0.0,"a":1,"a":2}'),
      (id(5), 'Order', 'k', 'OrderPlaced', '{"o":[{"x":1},{"x":4294967296}]}'),
      (id(6), 'Order', 'k', 'OrderPlaced', '{"o":[{"x":1.5},{"x":2}]}'),
      (id(7), 'Order', 'k', 'OrderPlaced', ' {"a":1}'),
      (id(8), 'Order', 'k', 'OrderPlaced', '{"a":')
differences:
  - why: Objects in an array keep their own members.
    reported: not padded
    ids: [3]
    ours:
      value: '{"schema":{"type":"struct","fields":[{"type":"array","items":{"type":"int32","optional":true},"optional":true,"field":"a"},{"type":"array","items":{"type":"struct","fields":[{"type":"string","optional":true,"field":"n"}],"optional":true,"name":"payload.o"},"optional":true,"field":"o"}],"optional":true,"name":"payload"},"payload":{"a":[null,1],"o":[{},{"n":"x"}]}}'
