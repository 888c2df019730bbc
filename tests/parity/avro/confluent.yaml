# Confluent's framing, with an integer key and a binary payload.
connector:
  key.converter.apicurio.registry.headers.enabled: "false"
  key.converter.apicurio.registry.as-confluent: "true"
  key.converter.apicurio.registry.use-id: "contentId"
  value.converter.apicurio.registry.headers.enabled: "false"
  value.converter.apicurio.registry.as-confluent: "true"
  value.converter.apicurio.registry.use-id: "contentId"
tables:
  - ALTER TABLE outbox ALTER aggregateid TYPE bigint USING 0, ALTER payload TYPE bytea USING ''
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', -41, 'Placed', '\x00ff')
