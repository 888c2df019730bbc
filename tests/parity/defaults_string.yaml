# A NULL in a column with a default, through the converters for text.
connector:
  transforms.outbox.table.fields.additional.placement: t:header
tables:
  - |
    ALTER TABLE outbox ADD t text DEFAULT 'x', ALTER aggregateid DROP NOT NULL, ALTER aggregateid SET DEFAULT 'none',
      ALTER payload SET DEFAULT '{}'
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', NULL, 'OrderPlaced', NULL, NULL)
