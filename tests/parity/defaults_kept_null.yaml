# The same through JsonConverter. The EventRouter replaces NULL before `replace.null.with.default` applies.
connector:
  key.converter: org.apache.kafka.connect.json.JsonConverter
  key.converter.schemas.enable: "false"
  value.converter: org.apache.kafka.connect.json.JsonConverter
  value.converter.schemas.enable: "false"
  key.converter.replace.null.with.default: "false"
  value.converter.replace.null.with.default: "false"
  transforms.outbox.table.fields.additional.placement: t:envelope
tables:
  - |
    ALTER TABLE outbox ADD t text DEFAULT 'x', ALTER aggregateid DROP NOT NULL, ALTER aggregateid SET DEFAULT 'none',
      ALTER payload SET DEFAULT '{}'
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', NULL, 'OrderPlaced', NULL, NULL)
