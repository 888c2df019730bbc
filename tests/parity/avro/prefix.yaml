# An eight-byte ID, with a NOT NULL key.
connector:
  key.converter.apicurio.registry.headers.enabled: "false"
  value.converter.apicurio.registry.headers.enabled: "false"
tables:
  - ALTER TABLE outbox ALTER aggregateid SET NOT NULL
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k1', 'Placed', '{"a":"é"}'), (id(2), 'Order', '', 'Placed', NULL), (id(3), 'Other', '7', 'Placed', '7')
