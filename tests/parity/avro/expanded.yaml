# Debezium registers two versions. The latest covers both payloads.
connector:
  transforms.outbox.table.expand.json.payload: "true"
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k1', 'Placed', '{"a":1,"gone":null,"none":[]}')
  - INSERT INTO outbox VALUES (id(2), 'Order', 'k1', 'Placed', '{"a":2,"l":4294967296,"f":1.5,"t":true,"o":{"k":[{"x":1},{"x":2}],"w":["é"]}}')
