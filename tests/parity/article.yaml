# The connector of an article that many have copied, with today's `topic.prefix`.
connector:
  tasks.max: "1"
  transforms.outbox.table.field.event.id: id
  transforms.outbox.table.field.event.key: aggregate_id
  transforms.outbox.table.field.event.type: event_type
  transforms.outbox.table.field.event.payload: payload
  transforms.outbox.route.by.field: aggregate_type
  transforms.outbox.table.fields.additional.placement: created_at:header:eventTimestamp
tables:
  - ALTER TABLE outbox RENAME aggregatetype TO aggregate_type
  - ALTER TABLE outbox RENAME aggregateid TO aggregate_id
  - ALTER TABLE outbox RENAME type TO event_type
  - ALTER TABLE outbox ADD created_at timestamptz, ADD processed_at timestamptz, ADD version int
rows:
  - |
    INSERT INTO outbox VALUES
      (id(1), 'Order', 'ord-1', 'OrderPlaced', '{"total": 129.95}', '2026-01-02 03:04:05.678+02'),
      (id(2), 'Order', 'ord-1', 'OrderPaid', '{"total": 129.95}', '2026-01-02 03:04:06+02'),
      (id(3), 'Customer', 'c-7', 'CustomerMoved', '{"city": "Ulm"}', '2026-01-02 03:04:07.123456+02')
polled:
  - why: The time of a polled row is its `created_at`. That is too old for the topic's retention, so it goes into a header.
    ids: [1]
    ours: {headers: [[id, 00000000-0000-4000-8000-000000000001], [eventTimestamp, "2026-01-02T01:04:05.678000Z"], [pgoutbox-timestamp, "1767315845678"]]}
  - why: The same.
    ids: [2]
    ours: {headers: [[id, 00000000-0000-4000-8000-000000000002], [eventTimestamp, "2026-01-02T01:04:06.000000Z"], [pgoutbox-timestamp, "1767315846000"]]}
  - why: The same.
    ids: [3]
    ours: {headers: [[id, 00000000-0000-4000-8000-000000000003], [eventTimestamp, "2026-01-02T01:04:07.123456Z"], [pgoutbox-timestamp, "1767315847123"]]}
